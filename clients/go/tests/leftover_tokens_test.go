package tests

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"fencegate.invalid/fencegate"
)

func TestScriptThatCommitsLeavesNoTokenInThePool(t *testing.T) {
	const script = "begin; insert into @.written values (1); commit; begin; insert into @.written values (2)"
	for name, c := range map[string]struct {
		before, script string
		written        int
	}{
		"committed":        {"select 1", script + "; commit", 2},
		"open":             {"select 1", script, 1},
		"failed":           {"select 1", script + "; select 1 / 0", 1},
		"in a transaction": {"begin", script, 0},
	} {
		t.Run(name, func(t *testing.T) {
			f := parallel(t)
			f.db.SetMaxOpenConns(1)
			must(admin.Exec("select fencegate.protect($1, fence => $2)", f.sql("@.written"), f.name))
			expect(t, f.locks.Do(t.Context(), f.name, func(ctx context.Context) error {
				conn := must(f.db.Conn(ctx))
				defer conn.Close()
				must(conn.ExecContext(ctx, c.before))
				_, err := conn.ExecContext(ctx, f.sql(c.script))
				equal(t, err == nil, c.written == 2)
				_, _ = conn.ExecContext(ctx, "rollback") // The guard may have closed the connection.
				return nil
			}), nil)
			err := f.write(fencegate.Unguarded(t.Context()))
			equal(t, strings.Contains(fmt.Sprint(err), "has no token"), true)
			equal(t, f.written(), c.written)
		})
	}
}
