// Measures the client for `tools/test-go speed`. It reads the name of a task from each line of its input,
// runs that task for a second, and prints the rate.
package main

import (
	"bufio"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"os"
	"strings"
	"time"

	"fencegate.invalid/fencegate"
	"fencegate.invalid/fencegate/fenceetcd"
	"fencegate.invalid/fencegate/fencepgx"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

const update = "update counter set n = n + $1"

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func only[T any](_ T, err error) error { return err }
func nothing(context.Context) error    { return nil }

func main() {
	ctx := context.Background()
	pool := must(pgxpool.New(ctx, os.Getenv("DATABASE_URL")))
	must(pool.Exec(ctx, "create table counter as select 0 n"))
	connector := stdlib.GetConnector(*pool.Config().ConnConfig)
	locks := fencegate.New(connector)
	defer locks.Close()
	db, guardedDB := sql.OpenDB(connector), sql.OpenDB(locks.Guard(connector))
	guardedPool := fencepgx.Guard(locks, pool)

	endpoint := strings.TrimPrefix(os.Getenv("LOCKS_URL"), "etcd://")
	etcd := must(clientv3.New(clientv3.Config{Endpoints: []string{endpoint}}))
	session := must(concurrency.NewSession(etcd))
	mutex := concurrency.NewMutex(session, "speed")
	fenced := func() error {
		must(0, mutex.Lock(ctx))
		return errors.Join(fenceetcd.Mutex(ctx, locks, "etcd", session, mutex, nothing), mutex.Unlock(ctx))
	}

	must(0, locks.Do(ctx, "writer", func(held context.Context) error {
		tasks := map[string]func() error{
			"lock":                 func() error { return locks.Do(ctx, "go", nothing) },
			"etcd's mutex":         func() error { return errors.Join(mutex.Lock(ctx), mutex.Unlock(ctx)) },
			"fenced mutex":         fenced,
			"database/sql":         func() error { return only(db.ExecContext(ctx, update, 1)) },
			"guarded database/sql": func() error { return only(guardedDB.ExecContext(held, update, 1)) },
			"pgx":                  func() error { return only(pool.Exec(ctx, update, 1)) },
			"guarded pgx":          func() error { return only(guardedPool.Exec(held, update, 1)) },
		}
		for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
			count := 0
			for start := time.Now(); time.Since(start) < time.Second; count++ {
				must(0, tasks[lines.Text()]())
			}
			fmt.Println(count)
		}
		return nil
	}))
}
