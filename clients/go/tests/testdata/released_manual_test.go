// The application that the manual's pages assume. TestReleasedManual replaces each comment that begins with
// BLOCK by that code block, and adds the manual's first program as main.go.
package main

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"testing"
	"time"

	"fencegate.invalid/fencegate"
	"fencegate.invalid/fencegate/fenceetcd"
	"fencegate.invalid/fencegate/fencepgx"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"
)

const payInvoice = "update invoice set paid = true"

var (
	ctx       = context.Background()
	connector = testDatabase()
	locks     = fencegate.New(connector)
	db        = sql.OpenDB(locks.Guard(connector))
	admin     = sql.OpenDB(connector)
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func testDatabase() driver.Connector {
	return stdlib.GetConnector(*must(pgx.ParseConfig(os.Getenv("DATABASE_URL"))))
}

func createTables(admin *sql.DB) {
	must(admin.Exec(`drop table if exists invoice, failure; create table failure (job text);
		create table invoice as select 7 as id, false as paid;
		create or replace procedure start_due_jobs() language sql as '` + payInvoice + `'`))
}

func isTrue(query string) (value bool) {
	err := admin.QueryRow(query).Scan(&value)
	return must(value, err)
}

func work(ctx context.Context) error {
	_, err := db.ExecContext(ctx, payInvoice)
	return err
}

// expectPayment runs an example on new tables.
func expectPayment(t *testing.T, example func() error) {
	t.Helper()
	must(0, locks.Migrate(ctx))
	createTables(admin)
	if err := example(); err != nil || !isTrue("select paid from invoice") {
		t.Fatalf("the example has failed, or has not paid the invoice: %v", err)
	}
}

func TestFirstLock(t *testing.T) {
	expectPayment(t, func() error { main(); return nil })
}

func TestScheduledJob(t *testing.T) {
	day := time.Date(2026, 12, 26, 0, 0, 0, 0, time.UTC)
	bill := func(ctx context.Context, tx *sql.Tx, _ time.Time) error {
		_, err := tx.ExecContext(ctx, payInvoice)
		return err
	}
	expectPayment(t, func() error {
		// BLOCK go.md: Scheduled jobs
		if !isTrue("select fencegate.done_for('billing') is not null") {
			t.Errorf("the day is not done: %v", result)
		}
		return err
	})
}

func TestUnguardedWrite(t *testing.T) {
	expectPayment(t, func() error {
		return locks.Do(ctx, "billing", func(ctx context.Context) error {
			// BLOCK go.md: The guard
			return errors.Join(err, work(ctx))
		})
	})
	if !isTrue("select count(*) = 1 from failure") {
		t.Error("the failure is not recorded")
	}
}

func TestBoundGuard(t *testing.T) {
	expectPayment(t, func() error {
		return locks.Do(ctx, "billing", func(ctx context.Context) error {
			// BLOCK go.md: The guard (2)
			_, err := db.Exec(payInvoice)
			return err
		})
	})
}

type invoiceRow struct {
	ID   int
	Paid bool
}

func (invoiceRow) TableName() string { return "invoice" }

func TestGORM(t *testing.T) {
	invoice := invoiceRow{ID: 7}
	expectPayment(t, func() error {
		// BLOCK go.md: GORM
		return err
	})
}

func TestPgx(t *testing.T) {
	pool := must(pgxpool.New(ctx, os.Getenv("DATABASE_URL")))
	// BLOCK go.md: pgx
	expectPayment(t, func() error {
		return locks.Do(ctx, "billing", func(ctx context.Context) error {
			_, err := db.Exec(ctx, payInvoice)
			return err
		})
	})
}

func TestLeader(t *testing.T) {
	expectPayment(t, func() error {
		ctx, shutDown := context.WithCancel(ctx)
		go func() {
			for !isTrue("select paid from invoice") {
				time.Sleep(10 * time.Millisecond)
			}
			shutDown()
		}()
		// BLOCK leader-election.md: Go
		if errors.Is(err, context.Canceled) {
			return nil
		}
		return err
	})
}

func TestSemaphore(t *testing.T) {
	exportAll := func(ctx context.Context, slot string) error {
		if slot != "export.slot-1" {
			return errors.New(slot)
		}
		return work(ctx)
	}
	expectPayment(t, func() error {
		// BLOCK leader-election.md: Semaphores
		return err
	})
}

func TestPassingAToken(t *testing.T) {
	mux := http.NewServeMux()
	payHandler := http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		must(0, work(r.Context()))
	})
	// BLOCK passing-a-token.md: Go
	expectPayment(t, func() error {
		var token string
		err := admin.QueryRow("select fencegate.acquire('invoice:7')").Scan(&token)
		request := httptest.NewRequest("POST", "/invoices/7/pay", nil)
		request.Header.Set("Fencing-Token", token)
		mux.ServeHTTP(httptest.NewRecorder(), request)
		return err
	})
}

type heldLock struct{}

func (heldLock) Refresh(context.Context, time.Duration, any) error { return nil }

func TestExternalLock(t *testing.T) {
	redisLock, ttl := heldLock{}, time.Minute
	expectPayment(t, func() error {
		// BLOCK external-locks.md: Go
		return err
	})
}

func TestEtcd(t *testing.T) {
	endpoint := strings.TrimPrefix(os.Getenv("LOCKS_URL"), "etcd://")
	client := must(clientv3.New(clientv3.Config{Endpoints: []string{endpoint}}))
	session := must(concurrency.NewSession(client))
	mutex := concurrency.NewMutex(session, "released-manual")
	expectPayment(t, func() error {
		// BLOCK external-locks.md: etcd
	})
}

func bill(ctx context.Context, locks *fencegate.Client, db *sql.DB, day string, charge func()) error {
	scheduled := must(time.Parse(time.DateOnly, day))
	_, err := locks.OnceFor(ctx, "billing", scheduled, func(ctx context.Context) error {
		charge()
		_, err := db.ExecContext(ctx, payInvoice)
		return err
	})
	return err
}

// BLOCK testing.md: Go
