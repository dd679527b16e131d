package fencegate_test

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"log"
	"net/http"
	"time"

	"fencegate.invalid/fencegate"
)

var (
	// From the driver: stdlib.GetConnector of pgx, or pq.NewConnector.
	connector driver.Connector
	locks     *fencegate.Client
	db        *sql.DB
	ctx       = context.Background()
)

func pay(ctx context.Context) error {
	_, err := db.ExecContext(ctx, "update invoice set paid = true")
	return err
}

func Example() {
	locks := fencegate.New(connector)
	defer locks.Close()
	if err := locks.Migrate(ctx); err != nil {
		log.Print(err)
		return
	}
	db := sql.OpenDB(locks.Guard(connector))
	defer db.Close()

	err := locks.Do(ctx, "billing", func(ctx context.Context) error {
		_, err := db.ExecContext(ctx, "update invoice set paid = true")
		return err
	})
	if err != nil {
		log.Print(err)
	}
}

func ExampleClient_Do() {
	switch err := locks.Do(ctx, "billing", pay, fencegate.Wait(5*time.Second)); {
	case errors.Is(err, fencegate.ErrLockHeld):
		log.Print("the work has not run: ", err)
	case errors.Is(err, fencegate.ErrLeaseLost):
		log.Print("the work was stopped, and its later writes were refused: ", err)
	case err != nil:
		log.Print(err)
	}
}

func ExampleClient_OncePer() {
	// Every instance calls this at three o'clock, and one of them runs the work.
	if result, err := locks.OncePer(ctx, "nightly-billing", time.Hour, pay); err != nil {
		log.Print(err)
	} else if result != fencegate.Ran {
		log.Print("another instance has begun this run")
	}
}

func ExampleClient_Lead() {
	err := locks.Lead(ctx, "scheduler", func(ctx context.Context) error {
		for ticks := time.Tick(time.Minute); ; {
			select {
			case <-ctx.Done():
				return ctx.Err()
			case <-ticks:
				if err := pay(ctx); err != nil {
					return err
				}
			}
		}
	})
	log.Print("no longer a candidate: ", err)
}

func ExampleClient_GuardBound() {
	err := locks.Do(ctx, "migrations", func(ctx context.Context) error {
		db := sql.OpenDB(locks.GuardBound(ctx, connector))
		defer db.Close()
		_, err := db.Exec("alter table invoice add due date") // It is guarded without a context.
		return err
	})
	if err != nil {
		log.Print(err)
	}
}

func ExampleClient_RequireToken() {
	requireToken := locks.RequireToken(func(*http.Request) string { return "billing" })
	http.Handle("POST /pay", requireToken(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if err := pay(r.Context()); err != nil {
			http.Error(w, "the payment failed", http.StatusInternalServerError)
		}
	})))
}
