package main

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log"
	"net"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"

	"fencegate.invalid/fencegate"
)

func (a *adapter) answer(result fencegate.Result, err error) (string, error) {
	if result == fencegate.Ran {
		return "ran", err
	}
	a.why = string(result)
	return "skipped", err
}

func (a *adapter) once(period time.Duration, name, value string) (fencegate.Result, error) {
	return a.locks.OncePer(context.Background(), name, period, func(ctx context.Context) error {
		if value == "fail" {
			return errWorkFailed
		}
		return a.write(ctx, value)
	})
}

func (a *adapter) onceFor(args []string) (string, error) {
	scheduled, name, value, ending := args[1], args[2], args[3], args[4]
	options := []fencegate.Option{fencegate.TTL(milliseconds(args[0]))}
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM, syscall.SIGUSR2)
	defer stop()
	via := ""
	for _, word := range args[5:] {
		switch option, value, _ := strings.Cut(word, "="); option {
		case "max_hold":
			options = append(options, fencegate.MaxHold(milliseconds(value)))
		case "wait":
			options = append(options, fencegate.WaitForRun(milliseconds(value)))
		case "via":
			via = value
		case "cancelled":
			stop()
		case "backfill":
			options = append(options, fencegate.Backfill())
		case "exactly_once":
			options = append(options, fencegate.ExactlyOnce())
		}
	}
	work := a.job(scheduled, name, value, ending)
	switch via {
	case "lock":
		return "ran", a.locks.Do(ctx, name, work, options...)
	case "once":
		return a.answer(a.locks.OncePer(ctx, name, time.Hour, work, options...))
	case "lead":
		return a.leadOnce(ctx, name, work, options)
	}
	return a.answer(a.locks.OnceFor(ctx, name, scheduled, work, options...))
}

// leadOnce runs the work in the first term only.
func (a *adapter) leadOnce(
	ctx context.Context, name string, work fencegate.Work, options []fencegate.Option,
) (answer string, _ error) {
	err := a.locks.Lead(ctx, name, func(leased context.Context) error {
		if answer != "" {
			answer = "again"
			return nil
		}
		answer = "ran"
		return cmp.Or(work(leased), ctx.Err())
	}, options...)
	return answer, err
}

func (a *adapter) job(scheduled, name, value, ending string) fencegate.Work {
	return func(ctx context.Context) error {
		a.held.Store(&ctx)
		if err := a.write(ctx, "-"+value); err != nil {
			return err
		}
		if strings.HasPrefix(ending, "complete") {
			commits := ending != "complete-rollback" && ending != "complete-forget" &&
				ending != "complete-again"
			if err := a.complete(ctx, value, commits); err != nil {
				return err
			}
		}
		switch ending {
		case "complete", "complete-forget":
			return nil
		case "complete-again":
			return a.complete(ctx, value, true)
		case "complete-twice":
			return a.complete(ctx, "-"+value, true)
		case "complete-retry":
			if err := a.complete(ctx, "-"+value, true); !errors.Is(err, fencegate.ErrAlreadyCompleted) {
				return err
			}
			return nil
		case "hold", "complete-hold":
			defer reportAndHold()
		case "forget-hold":
			defer reportAndHold()
			return a.begin(sql.LevelDefault, value)
		case "read":
			return errors.Join(a.write(ctx, value), a.begin(sql.LevelDefault))
		case "read-hold":
			defer reportAndHold()
			return errors.Join(a.write(ctx, value), a.begin(sql.LevelDefault))
		case "read-repeatable":
			return errors.Join(a.write(ctx, value), a.begin(sql.LevelRepeatableRead))
		case "read-abort":
			return errors.Join(a.write(ctx, value), a.beginAndAbort())
		case "forget-abort":
			return a.beginAndAbort(value)
		case "forget-fail":
			return cmp.Or(a.begin(sql.LevelDefault, value), errWorkFailed)
		case "forget-abort-fail":
			return cmp.Or(a.beginAndAbort(value), errWorkFailed)
		case "hold-fail":
			defer reportAndHold()
			return cmp.Or(a.write(ctx, value), errWorkFailed)
		case "retry":
			return a.retry(ctx, value)
		case "retry-fail":
			return cmp.Or(a.retry(ctx, value), errWorkFailed)
		case "fail", "complete-fail", "complete-rollback":
			return errWorkFailed
		case "exit", "complete-exit":
			os.Exit(0)
		case "nest":
			_, err := a.locks.OnceFor(ctx, name, scheduled, func(context.Context) error { return nil })
			return err
		case "swallow":
			return a.writeUntilRefused(ctx, "-"+value)
		case "wait", "complete-wait":
			<-ctx.Done()
			return nil
		case "linger":
			err := a.write(ctx, value)
			fmt.Println("written")
			time.Sleep(time.Second)
			return err
		case "forget":
			return a.begin(sql.LevelDefault, value)
		}
		return a.write(ctx, value)
	}
}

func (a *adapter) beginAndAbort(args ...string) error {
	err := a.begin(sql.LevelDefault, args...)
	if err == nil {
		_, _ = a.tx.Exec("select 1/0")
	}
	return err
}

func (a *adapter) retry(ctx context.Context, value string) error {
	if err := a.begin(sql.LevelDefault, value); err != nil {
		return err
	}
	reportAndHold()
	_, _ = a.tx.Exec("select 1")
	_ = a.tx.Rollback()
	return a.write(ctx, value)
}

func reportAndHold() {
	fmt.Println("written")
	awaitGoFile()
}

func awaitGoFile() {
	for ; ; time.Sleep(20 * time.Millisecond) {
		if _, err := os.Stat(os.Getenv("GO_FILE")); err == nil {
			return
		}
	}
}

func (a *adapter) complete(ctx context.Context, value string, commits bool) error {
	tx, err := a.db.BeginTx(ctx, nil)
	if err != nil {
		return err
	}
	defer tx.Rollback()
	if _, err := tx.Exec(update, value, fences(ctx)); err != nil {
		return err
	} else if err := fencegate.FromContext(ctx).Complete(ctx, tx); err != nil || !commits {
		return err
	}
	return tx.Commit()
}

func (a *adapter) writeUntilRefused(ctx context.Context, value string) error {
	for !errors.Is(a.write(context.WithoutCancel(ctx), value), fencegate.ErrLeaseLost) {
		time.Sleep(100 * time.Millisecond)
	}
	if fencegate.FromContext(ctx).Check(ctx) == nil {
		return errWorkFailed
	}
	return nil
}

func (a *adapter) lead(ctx context.Context, ttl time.Duration, name, kind string) {
	err := a.locks.Lead(ctx, name, func(ctx context.Context) error {
		a.held.Store(&ctx)
		a.isLeading.Store(true)
		defer a.isLeading.Store(false)
		switch kind {
		case "fails":
			return &net.OpError{Op: "dial", Err: syscall.ECONNREFUSED}
		case "returns":
			awaitGoFile()
			return nil
		case "wraps":
			for a.write(ctx, "1") == nil {
				time.Sleep(100 * time.Millisecond)
			}
			return errWorkFailed
		case "writes":
			for ; ; time.Sleep(100 * time.Millisecond) {
				if err := a.write(ctx, "1"); err != nil {
					return err
				}
			}
		}
		<-ctx.Done()
		return ctx.Err()
	}, fencegate.TTL(ttl))
	log.Print(err)
	// Lead has to return the error of the work, and no other one.
	a.hasLeadEnded.Store(kind != "fails" || errors.Is(err, syscall.ECONNREFUSED))
}
