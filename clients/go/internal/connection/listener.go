package connection

import (
	"context"
	"database/sql/driver"
	"errors"
	"strconv"
	"time"
)

// listenerIdleTime is the time without a notification after which Listen checks its connection.
const listenerIdleTime = 2 * time.Second

// ErrCannotListen means that no later call of Listen will work either.
var ErrCannotListen = errors.New("notifications need the driver pgx and no pooler")

// Listen passes on the payload of each notification of a release. It returns after an error, or when it has
// been idle and is no longer needed.
func Listen(
	ctx context.Context, connector driver.Connector, isNeeded func() bool, notify func(payload string),
) error {
	conn, err := Connect(ctx, connector, RequestTimeout)
	if err != nil {
		return err
	}
	defer conn.Discard()
	if conn.Pgx == nil {
		return ErrCannotListen
	}
	for isNeeded() {
		if err := subscribe(ctx, conn); err != nil {
			return err
		}
		for isIdle := false; !isIdle; {
			waiting, cancel := context.WithTimeout(ctx, listenerIdleTime)
			payload, err := conn.Pgx.WaitForNotification(waiting)
			isIdle = waiting.Err() != nil
			cancel()
			if err == nil {
				notify(payload)
			} else if !isIdle {
				return err
			}
		}
	}
	return nil
}

// subscribe runs `listen`, unless a pooler would pass that session on to other clients.
func subscribe(ctx context.Context, conn *Conn) error {
	ctx, cancel := context.WithTimeout(ctx, RequestTimeout)
	defer cancel()
	if row, err := conn.Pgx.Query(ctx, "select pg_backend_pid()::text"); err != nil {
		return err
	} else if row[0] != strconv.FormatUint(uint64(conn.Pgx.PID()), 10) {
		return ErrCannotListen
	}
	return conn.Pgx.Exec(ctx, "listen fencegate")
}
