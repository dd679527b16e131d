package fencepgx

import (
	"context"
	"database/sql/driver"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"
)

// Connector returns a connector for [fencegate.New] that connects as the pool does, with its BeforeConnect
// and AfterConnect. It takes no connection from the pool. The pool's tracer does not see its queries, which
// have tokens as arguments.
func Connector(pool *pgxpool.Pool) driver.Connector {
	config := pool.Config()
	options := []stdlib.OptionOpenDB{
		stdlib.OptionBeforeConnect(func(ctx context.Context, next *pgx.ConnConfig) (err error) {
			*next = *next.Copy() // A pool gives its hook a deep copy, and stdlib a shallow one.
			if config.BeforeConnect != nil {
				err = config.BeforeConnect(ctx, next)
			}
			next.Tracer, next.OnNotification = nil, nil
			return err
		}),
	}
	if config.AfterConnect != nil {
		options = append(options, stdlib.OptionAfterConnect(func(ctx context.Context, conn *pgx.Conn) error {
			err := config.AfterConnect(ctx, conn)
			if err != nil {
				_ = conn.Close(ctx)
			}
			return err
		}))
	}
	return stdlib.GetConnector(*config.ConnConfig, options...)
}
