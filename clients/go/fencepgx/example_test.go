package fencepgx_test

import (
	"context"
	"log"
	"os"

	"fencegate.invalid/fencegate"
	"fencegate.invalid/fencegate/fencepgx"
	"github.com/jackc/pgx/v5/pgxpool"
)

func Example() {
	ctx := context.Background()
	pool, err := pgxpool.New(ctx, os.Getenv("DATABASE_URL"))
	if err != nil {
		log.Fatal(err)
	}
	defer pool.Close()
	locks := fencegate.New(fencepgx.Connector(pool))
	defer locks.Close()
	db := fencepgx.Guard(locks, pool)

	err = locks.Do(ctx, "billing", func(ctx context.Context) error {
		_, err := db.Exec(ctx, "update invoice set paid = true")
		return err
	})
	if err != nil {
		log.Print(err)
	}
}
