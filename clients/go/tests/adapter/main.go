// The Go client for clients/behaviour/run.py.
package main

import (
	"bufio"
	"cmp"
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"log"
	"maps"
	"os"
	"os/signal"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"fencegate.invalid/fencegate"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"
)

const update = "update behaviour set value = $1 where fence = any ($2)"

var errWorkFailed = errors.New("the work failed")

type adapter struct {
	locks *fencegate.Client
	db    *sql.DB
	// For the command `guarded`.
	guardedDB, plainDB *sql.DB
	// Shuts the leader down, and waits for that.
	resign func()
	// The context of the latest work.
	held atomic.Pointer[context.Context]
	// Ends that work with an error, and returns the result of the call that ran it.
	release                 func(error) error
	isLeading, hasLeadEnded atomic.Bool
	// The results of the command `crowd`.
	arrivals chan error
	// From the command `begin`.
	tx *sql.Tx
	// The latest error, or the reason for the latest skip.
	why        string
	interrupts chan os.Signal
}

func connectorFor(url string) driver.Connector {
	// PgBouncer may be in between.
	config, err := pgx.ParseConfig(url + "?sslmode=disable&default_query_exec_mode=exec")
	if err != nil {
		log.Fatal(err)
	}
	return stdlib.GetConnector(*config)
}

func main() {
	connector := connectorFor(os.Getenv("DATABASE_URL"))
	a := &adapter{locks: fencegate.New(connector), interrupts: make(chan os.Signal, 1)}
	defer a.locks.Close()
	a.db = sql.OpenDB(a.locks.Guard(connector))
	a.db.SetMaxIdleConns(0) // The table tests the client's connections, not the program's.
	guarded := connectorFor(cmp.Or(os.Getenv("GUARDED_URL"), os.Getenv("DATABASE_URL")))
	a.guardedDB, a.plainDB = sql.OpenDB(a.locks.Guard(guarded)), sql.OpenDB(guarded)
	signal.Notify(a.interrupts, syscall.SIGUSR2)

	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		words := strings.Fields(lines.Text())
		answer, err := a.run(words[0], words[1:])
		if err != nil {
			a.why = strings.ReplaceAll(err.Error(), "\n", " ")
		}
		switch {
		case err == nil:
			fmt.Println(answer)
		case errors.Is(err, fencegate.ErrLeaseLost):
			fmt.Println("LeaseLost")
		case errors.Is(err, fencegate.ErrLockHeld):
			fmt.Println("LockHeld")
		case errors.Is(err, context.Canceled):
			fmt.Println("interrupted")
		case errors.Is(err, errWorkFailed):
			fmt.Println("failed")
		default:
			fmt.Println("error", a.why)
		}
	}
}

func (a *adapter) run(command string, args []string) (string, error) {
	switch command {
	case "lock":
		names, options, deadline := parseLock(args)
		return "held", a.hold(func(ctx context.Context, work fencegate.Work) error {
			ctx, cancel := context.WithTimeout(ctx, deadline)
			defer cancel()
			return a.locks.DoAll(ctx, names, work, options...)
		})
	case "nest":
		names, options, _ := parseLock(args)
		nothing := func(context.Context) error { return nil }
		return "held", a.locks.DoAll(*a.held.Load(), names, nothing, options...)
	case "crowd":
		a.arrivals = make(chan error, len(args))
		for _, name := range args {
			go func() { a.arrivals <- a.locks.Do(context.Background(), name, context.Cause) }()
		}
		return "started", nil
	case "gather":
		var err error
		for range cap(a.arrivals) {
			err = errors.Join(err, <-a.arrivals)
		}
		return "released", err
	case "holder":
		return a.holder(args[0])
	case "why":
		return a.why, nil
	case "begin":
		return "begun", a.begin(sql.LevelDefault, args...)
	case "commit":
		return "committed", a.tx.Commit()
	case "guarded":
		return "done", a.guarded(args[0], strings.Split(strings.Join(args[1:], " "), " | "))
	case "take":
		var confirm fencegate.Confirm
		if slices.Contains(args, "renew=hangs") {
			confirm = func(context.Context) (int64, error) { select {} }
		} else if result, isScript := strings.CutPrefix(args[len(args)-1], "script="); isScript {
			confirm = func(context.Context) (int64, error) { return strconv.ParseInt(result, 10, 64) }
		} else {
			confirm = lockInRedis(args[2], args[0])
		}
		return "held", a.hold(func(ctx context.Context, work fencegate.Work) error {
			return a.locks.Take(ctx, args[2], confirm, work)
		})
	case "adopt":
		return "adopted", a.hold(func(ctx context.Context, work fencegate.Work) error {
			return a.locks.Adopt(ctx, args[0], strings.Join(args[1:], " "), work)
		})
	case "signal":
		if (*a.held.Load()).Err() != nil {
			return "lost", nil
		}
		return "held", nil
	case "token":
		return fencegate.FromContext(*a.held.Load()).Token(), nil
	case "write":
		// A context that has ended would keep the write from the guard.
		return "written", a.write(context.WithoutCancel(*a.held.Load()), args[0])
	case "release":
		var result error
		if len(args) > 0 {
			result = errWorkFailed
		}
		if err := a.release(result); err != result {
			return "", err
		}
		return "released", nil
	case "once":
		return a.answer(a.once(milliseconds(args[0]), args[1], args[2]))
	case "once_for":
		return a.onceFor(args)
	case "lead":
		ctx, cancel := context.WithCancel(context.Background())
		var leader sync.WaitGroup
		leader.Go(func() { a.lead(ctx, milliseconds(args[0]), args[1], strings.Join(args[2:], "")) })
		a.resign = func() {
			cancel()
			leader.Wait()
		}
		return "started", nil
	case "resign":
		a.resign()
		return a.run("work", nil)
	case "work":
		if a.hasLeadEnded.Load() {
			return "ended", nil
		}
		return map[bool]string{true: "running", false: "stopped"}[a.isLeading.Load()], nil
	}
	return "", fmt.Errorf("unknown command %q", command)
}

// hold returns once the work has begun. That work lasts until the command `release`.
func (a *adapter) hold(call func(context.Context, fencegate.Work) error) error {
	ctx, cancel := context.WithCancel(context.Background())
	begun, end, result := make(chan struct{}), make(chan error), make(chan error)
	go func() {
		defer cancel()
		result <- call(ctx, func(ctx context.Context) error {
			a.held.Store(&ctx)
			close(begun)
			return <-end
		})
	}()
	for {
		select {
		case <-a.interrupts:
			cancel()
		case err := <-result:
			return err
		case <-begun:
			a.release = func(err error) error {
				end <- err
				return <-result
			}
			return nil
		}
	}
}

func (a *adapter) write(ctx context.Context, value string) error {
	_, err := a.db.ExecContext(ctx, update, value, fences(ctx))
	return err
}

// begin leaves a transaction open. With the context of the work, database/sql would end it with the work.
func (a *adapter) begin(isolation sql.IsolationLevel, args ...string) (err error) {
	ctx := context.WithoutCancel(*a.held.Load())
	if a.tx, err = a.db.BeginTx(ctx, &sql.TxOptions{Isolation: isolation}); err != nil {
		return err
	} else if len(args) == 0 {
		return a.tx.QueryRow("select count(*) from behaviour").Scan(new(int))
	}
	_, err = a.tx.Exec(update, args[0], fences(ctx))
	return err
}

func (a *adapter) guarded(mode string, statements []string) error {
	ctx := context.WithoutCancel(*a.held.Load())
	sendAll := func(exec func(context.Context, string, ...any) (sql.Result, error)) error {
		for _, statement := range statements {
			if _, err := exec(ctx, statement); err != nil {
				return err
			}
		}
		return nil
	}
	db := a.guardedDB
	switch mode {
	case "autocommit":
		return sendAll(db.ExecContext)
	case "enter": // A lease has no method for it.
		held := fencegate.FromContext(ctx)
		enter := fmt.Sprintf("select fencegate.enter('%s', '%s')", held.Name(), held.Token())
		db, statements = a.plainDB, slices.Insert(statements, 0, enter)
	}
	tx, err := db.BeginTx(ctx, nil)
	if err != nil {
		return err
	}
	defer tx.Rollback()
	if err := sendAll(tx.ExecContext); err != nil {
		return err
	}
	return tx.Commit()
}

func fences(ctx context.Context) []string {
	return slices.Collect(maps.Keys(fencegate.FromContext(ctx).Tokens()))
}

func parseLock(args []string) (names []string, options []fencegate.Option, deadline time.Duration) {
	deadline = time.Hour
	options = append(options, fencegate.TTL(milliseconds(args[0])), fencegate.Wait(milliseconds(args[1])))
	for _, word := range args[2:] {
		switch option, value, _ := strings.Cut(word, "="); option {
		case "label":
			options = append(options, fencegate.Label(value))
		case "deadline":
			deadline = milliseconds(value)
		case "limit":
			limit, _ := strconv.Atoi(value)
			options = append(options, fencegate.Limit(limit))
		case "max_hold":
			options = append(options, fencegate.MaxHold(milliseconds(value)))
		default:
			names = append(names, word)
		}
	}
	return names, options, deadline
}

func milliseconds(text string) time.Duration {
	duration, _ := time.ParseDuration(text + "ms")
	return duration
}

func (a *adapter) holder(name string) (string, error) {
	h, err := a.locks.Holder(context.Background(), name)
	if h == nil {
		return "none", err
	}
	expiry := "never"
	if h.ExpiresIn > 0 {
		expiry = fmt.Sprint(h.ExpiresIn.Milliseconds())
	}
	return fmt.Sprintf("%s %d %s %d %s", h.Label, h.Number, h.LockService, h.GrantedAt.Unix(), expiry), err
}
