package tests

import (
	"database/sql"
	"log/slog"
	"strings"
	"testing"

	"fencegate.invalid/fencegate"
)

func TestMigrateNamesALostProtection(t *testing.T) {
	connector, log := parallel(t).newDatabase(), &strings.Builder{}
	locks, db := fencegate.New(connector), sql.OpenDB(connector)
	defer db.Close()
	defer locks.Close()
	locks.Logger = slog.New(slog.NewTextHandler(log, &slog.HandlerOptions{Level: slog.LevelWarn}))
	expect(t, locks.Migrate(t.Context()), nil)
	must(db.Exec("create table t (); select fencegate.protect('t', 'f'); alter table t disable trigger user"))
	expect(t, locks.Migrate(t.Context()), nil)
	equal(t, strings.Contains(log.String(), "fencegate.protect('public.t', fence => 'f'"), true)
}
