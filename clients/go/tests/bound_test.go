package tests

import (
	"context"
	"database/sql"
	"testing"
	"testing/fstest"

	"fencegate.invalid/fencegate"
	"github.com/golang-migrate/migrate/v4"
	migratepgx "github.com/golang-migrate/migrate/v4/database/pgx/v5"
	"github.com/golang-migrate/migrate/v4/source/iofs"
)

// golang-migrate passes no context.
func TestBoundConnectorGuardsGolangMigrate(t *testing.T) {
	f := parallel(t)
	files := fstest.MapFS{
		"1_script.up.sql":      {Data: []byte(f.sql(insert + "; " + insert))},
		"2_transaction.up.sql": {Data: []byte(f.sql("begin; " + insert + "; commit"))},
		"3_index.up.sql":       {Data: []byte(f.sql("create index concurrently on @.written (n)"))},
		"4_late.up.sql":        {Data: []byte(f.sql(insert))},
	}

	expect(t, f.locks.Do(t.Context(), f.name, func(ctx context.Context) error {
		db := sql.OpenDB(f.locks.GuardBound(ctx, pgxConnector(directURL)))
		target := must(migratepgx.WithInstance(db, &migratepgx.Config{SchemaName: f.name}))
		migrations := must(migrate.NewWithInstance("iofs", must(iofs.New(files, ".")), "pgx5", target))
		defer migrations.Close()
		expect(t, migrations.Steps(3), nil)
		f.lose()
		equal(t, migrations.Up() != nil, true)
		return nil
	}, fencegate.TTL(10*conditionTimeout)), fencegate.ErrLeaseLost)
	equal(t, f.written(), 3)
}

func TestBoundConnectorWritesOnlyDuringTheWork(t *testing.T) {
	f := parallel(t)
	bind := func(ctx context.Context) error {
		f.db = sql.OpenDB(f.locks.GuardBound(ctx, pgxConnector(directURL)))
		return f.write(context.Background())
	}
	expect(t, bind(t.Context()), fencegate.ErrNoLease)
	expect(t, f.locks.Do(t.Context(), f.name, bind), nil)
	expect(t, f.write(context.Background()), fencegate.ErrLeaseLost)
	expect(t, f.write(fencegate.Unguarded(t.Context())), fencegate.ErrLeaseLost)
	equal(t, f.written(), 1)
}
