package main

import (
	"context"
	"log"
	"os"

	"github.com/jackc/pgx/v4"
)

func main() {
	ctx := context.Background()
	config, err := pgx.ParseConfig(os.Getenv("DATABASE_URL"))
	if err != nil {
		log.Fatal(err)
	}
	config.RuntimeParams["options"] = os.Getenv("PGOPTIONS")
	connection, err := pgx.ConnectConfig(ctx, config)
	if err != nil {
		log.Fatal(err)
	}
	defer connection.Close(ctx)
	var paid bool
	if err := connection.QueryRow(ctx, "select paid from invoice where id = 7").Scan(&paid); err != nil {
		log.Fatal(err)
	}
	if _, err := connection.Exec(ctx, "update invoice set paid = true where id = 7"); err != nil {
		log.Fatal(err)
	}
}
