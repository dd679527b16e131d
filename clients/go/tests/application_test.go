package tests

import (
	"context"
	"crypto/rand"
	"database/sql"
	"database/sql/driver"
	"errors"
	"strings"
	"testing"

	"fencegate.invalid/fencegate"
)

// TestStaleJobPaysNothing is the recipe of docs/guide/testing.md.
func TestStaleJobPaysNothing(t *testing.T) {
	ctx, connector := context.Background(), testDatabase()
	locks := fencegate.New(connector)
	defer locks.Close()
	if err := locks.Migrate(ctx); err != nil {
		t.Fatal(err)
	}
	db, admin := sql.OpenDB(locks.Guard(connector)), sql.OpenDB(connector)
	defer db.Close()
	defer admin.Close()
	createTables(admin)
	exec := func(statements string) {
		if _, err := admin.Exec(statements); err != nil {
			t.Fatal(err)
		}
	}
	exec(`select fencegate.reset_for_tests(); select fencegate.lift_protection('invoice');
		truncate invoice; insert into invoice values (7, false)`)

	loseLease := func() { exec("select fencegate.force_release('billing')") }
	if err := bill(ctx, locks, db, "2026-03-01", loseLease); !errors.Is(err, fencegate.ErrLeaseLost) {
		t.Fatalf("got %v, want ErrLeaseLost", err)
	}
	var paid bool
	if err := admin.QueryRow("select paid from invoice").Scan(&paid); err != nil || paid {
		t.Fatalf("paid: %v, error: %v", paid, err)
	}
}

func testDatabase() driver.Connector {
	name := "t" + strings.ToLower(rand.Text())
	must(admin.Exec("create database " + name))
	return pgxConnector(strings.Replace(directURL, "/postgres?", "/"+name+"?", 1))
}

func createTables(db *sql.DB) {
	must(db.Exec("create table invoice (id int, paid bool); select fencegate.protect('invoice', 'billing')"))
}

func bill(ctx context.Context, locks *fencegate.Client, db *sql.DB, day string, charge func()) error {
	return only(locks.OnceFor(ctx, "billing", day, func(ctx context.Context) error {
		charge()
		return only(db.ExecContext(ctx, "update invoice set paid = true"))
	}))
}
