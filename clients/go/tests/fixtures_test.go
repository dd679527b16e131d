// Package tests runs the client on real servers, which tests/run/go starts.
package tests

import (
	"context"
	"crypto/rand"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	"fencegate.invalid/fencegate"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/lib/pq"
)

const conditionTimeout = 30 * time.Second

var (
	directURL = os.Getenv("DATABASE_URL") + "?sslmode=disable"
	poolerURL = os.Getenv("PGBOUNCER_URL") + "?sslmode=disable"
	// admin is not guarded.
	admin *sql.DB
)

func TestMain(m *testing.M) {
	if os.Getenv("PGBOUNCER_URL") == "" {
		fmt.Fprintln(os.Stderr, "these tests need servers: run tests/run/go")
		os.Exit(1)
	}
	admin = sql.OpenDB(pgxConnector(directURL + "&synchronous_commit=off"))
	admin.SetMaxIdleConns(10)
	os.Exit(m.Run())
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func only[T any](_ T, err error) error { return err }

func pgxConnector(url string) driver.Connector {
	return stdlib.GetConnector(*must(pgx.ParseConfig(url)))
}
func pqConnector(url string) driver.Connector { return must(pq.NewConnector(url)) }

func ask[T any](query string, args ...any) (value T) {
	err := admin.QueryRow(query, args...).Scan(&value)
	return must(value, err)
}

func eventually(t *testing.T, what string, condition func() bool) {
	t.Helper()
	for start := time.Now(); !condition(); time.Sleep(10 * time.Millisecond) {
		if time.Since(start) > conditionTimeout {
			t.Fatalf("timeout: %s", what)
		}
	}
}

// expect checks an error. Nil expects none.
func expect(t *testing.T, err, want error) {
	t.Helper()
	if !errors.Is(err, want) {
		t.Fatalf("got the error %v, want %v", err, want)
	}
}

func equal[T comparable](t *testing.T, got, want T) {
	t.Helper()
	if got != want {
		t.Fatalf("got %v, want %v", got, want)
	}
}

func nothing(context.Context) error { return nil }

func untilDone(ctx context.Context) error {
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-time.After(conditionTimeout):
		panic("the context of the work has not ended")
	}
}

// fixture has a client, a guarded pool, and a fence and a schema of one name. The table `written` is not
// protected, so only the guard can refuse a write.
type fixture struct {
	name  string
	locks *fencegate.Client
	db    *sql.DB
}

func newFixture(t *testing.T, connector driver.Connector) *fixture {
	f := &fixture{name: "t" + strings.ToLower(rand.Text()), locks: fencegate.New(connector)}
	f.db = sql.OpenDB(f.locks.Guard(connector))
	t.Cleanup(func() { expect(t, errors.Join(f.db.Close(), f.locks.Close()), nil) })
	must(admin.Exec(f.sql("create schema @; create table @.written (n int)")))
	return f
}

func parallel(t *testing.T) *fixture {
	t.Parallel()
	return newFixture(t, pgxConnector(directURL))
}

// sql puts the name of the schema in place of @.
func (f *fixture) sql(text string) string { return strings.ReplaceAll(text, "@", f.name) }

func (f *fixture) write(ctx context.Context) error { return only(f.db.ExecContext(ctx, f.sql(insert))) }

func (f *fixture) written() int { return ask[int](f.sql("select count(*) from @.written")) }
func (f *fixture) lose()        { must(admin.Exec("select fencegate.force_release($1)", f.name)) }

func (f *fixture) isHeld() bool {
	return ask[bool]("select exists (select from fencegate.fences where name = $1 and held)", f.name)
}

// newDatabase creates an empty database with the fixture's name.
func (f *fixture) newDatabase() driver.Connector {
	must(admin.Exec("create database " + f.name))
	return pgxConnector(strings.Replace(directURL, "/postgres?", "/"+f.name+"?", 1))
}

// restartPostgres is only for tests that are not parallel.
func restartPostgres(t *testing.T) {
	command := exec.Command("sh", "-c", os.Getenv("RESTART_POSTGRES"))
	command.Dir = "/"
	expect(t, command.Run(), nil)
	admin.SetMaxIdleConns(0)
	admin.SetMaxIdleConns(10)
}
