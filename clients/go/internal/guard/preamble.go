package guard

import (
	"context"
	"slices"
)

// preamble has the first commands of a script, if they may have to precede its snapshot. `enter` takes that
// snapshot, so the guard sends them first. The script then repeats them.
type preamble []command

// preambleOf takes the two readings of a script. The settings before a `lock` belong to the preamble, for
// example lock_timeout.
func preambleOf(standard, escaped []command) preamble {
	var commands preamble
	needed := 0
	for i, c := range standard {
		// They are sent without a guard, so none may hide a write.
		if !c.isSetting() || i >= len(escaped) || c != escaped[i] {
			break
		}
		if slices.Contains([]string{"set", "reset", "lock"}, c.first) && !c.hasParameter() {
			commands = append(commands, c)
		}
		if c.first == "lock" || c.first == "set" && c.second == "transaction" {
			needed = len(commands)
		}
	}
	return commands[:needed]
}

// restoreRole returns to the role from before a preamble, unless that role may not call `enter`.
const restoreRole = `select set_config('role', name, true) from cast($1 as text) name
	where has_schema_privilege(coalesce(nullif(name, 'none'), session_user),
		to_regnamespace('fencegate')::oid, 'usage') is not false`

// send runs in an open transaction. It leaves the present role if that may call `enter`, and else the
// script's role.
func (p preamble) send(ctx context.Context, conn Conn) error {
	if !slices.ContainsFunc(p, command.setsRole) {
		return p.sendCommands(ctx, conn)
	}
	firstRole, err := conn.Query(ctx, "show role")
	if err != nil {
		return err
	}
	if err := p.sendCommands(ctx, conn); err != nil {
		return err
	}
	_, err = conn.Query(ctx, restoreRole, firstRole[0])
	return err
}

// sendCommands leaves out the locks at read committed, where each command gets a new snapshot.
func (p preamble) sendCommands(ctx context.Context, conn Conn) error {
	if len(p) == 0 {
		return nil
	}
	if err := p.sendEach(ctx, conn, command.setsIsolation); err != nil {
		return err
	}
	isFixed, err := hasFixedSnapshot(ctx, conn)
	if err != nil {
		return err
	}
	return p.sendEach(ctx, conn, func(c command) bool { return isFixed || c.setsRole() })
}

func (p preamble) sendEach(ctx context.Context, conn Conn, isNeeded func(command) bool) error {
	for _, c := range p {
		if isNeeded(c) {
			if err := conn.Exec(ctx, c.text); err != nil {
				return err
			}
		}
	}
	return nil
}

func (c command) setsRole() bool {
	return c.first != "lock" && slices.Contains(c.outerWords(), "role")
}

func (c command) setsIsolation() bool {
	return c.first == "set" && slices.ContainsFunc(c.outerWords(), func(word string) bool {
		return word == "isolation" || word == "transaction_isolation"
	})
}

// hasFixedSnapshot reports whether the transaction keeps its first snapshot. The query takes none.
func hasFixedSnapshot(ctx context.Context, conn Conn) (bool, error) {
	row, err := conn.Query(ctx, "show transaction_isolation")
	return err == nil && (row[0] == "repeatable read" || row[0] == "serializable"), err
}
