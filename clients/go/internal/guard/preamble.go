package guard

import (
	"context"
	"slices"
	"strings"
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

// send runs in an open transaction. At read committed, each command gets a new snapshot, so `enter` can come
// first.
func (p preamble) send(ctx context.Context, conn Conn) error {
	if len(p) == 0 {
		return nil
	}
	for _, c := range p {
		if c.setsIsolation() {
			if err := conn.Exec(ctx, c.text); err != nil {
				return err
			}
		}
	}
	if isFixed, err := hasFixedSnapshot(ctx, conn); !isFixed {
		return err
	}
	commands, err := p.keepingRole(ctx, conn)
	if err != nil {
		return err
	}
	for _, c := range commands {
		if err := conn.Exec(ctx, c.text); err != nil {
			return err
		}
	}
	return nil
}

// keepingRole adds a return to the present role, because the script's role may not be allowed to call `enter`.
func (p preamble) keepingRole(ctx context.Context, conn Conn) (preamble, error) {
	if !slices.ContainsFunc(p, func(c command) bool { return slices.Contains(c.outerWords(), "role") }) {
		return p, nil
	}
	row, err := conn.Query(ctx, "show role")
	if err != nil {
		return nil, err
	}
	back := `set local role "` + strings.ReplaceAll(row[0], `"`, `""`) + `"`
	return append(slices.Clip(p), command{text: back}), nil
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
