package guard

import (
	"os"
	"slices"
	"strings"
	"testing"
)

// kind is the name in statements.txt. This guard takes `commit` for `control`, and `query` for `other`.
func kind(statement Statement) string {
	switch {
	case statement.isControl:
		return "control"
	case statement.hasBoundary:
		return "spanning"
	case statement.isProcedure:
		return "procedure"
	}
	return "other"
}

func TestCasesOfAllClients(t *testing.T) {
	file, err := os.ReadFile("../../../behaviour/statements.txt")
	if err != nil {
		t.Fatal(err)
	}
	for _, line := range strings.Split(string(file), "\n") {
		if line == "" || line[0] == '#' {
			continue
		}
		kinds, text, _ := strings.Cut(line, " ")
		kinds = strings.NewReplacer("commit", "control", "query", "other").Replace(kinds)
		text = strings.NewReplacer("<LF>", "\n", "<CR>", "\r").Replace(strings.TrimLeft(text, " "))
		if got := kind(Classify(text)); !slices.Contains(strings.Split(kinds, "|"), got) {
			t.Errorf("%q is %s, want %s", text, got, kinds)
		}
	}
}

// pgx takes the name of a prepared statement in place of its text.
func TestNameOfAPreparedStatementIsGuarded(t *testing.T) {
	for _, name := range []string{"set-price", "release", "end.of.month", "listen", "discard"} {
		if got := kind(Classify(name)); got != "other" {
			t.Errorf("%q is %s", name, got)
		}
	}
}

func TestPreambleHasOnlyWhatMustPrecedeTheSnapshot(t *testing.T) {
	for text, want := range map[string]string{
		"set a.b = 1; savepoint a; lock t; set role r; delete from t": "set a.b = 1; lock t;",
		"set role r; delete from t; lock t":                           "",
		"set a.b = $1; lock t; delete from t":                         " lock t;",
		`set a.b = '\''; delete from t; --'; lock t; select 1`:        "",
	} {
		got := ""
		for _, c := range Classify(text).preamble {
			got += c.text
		}
		if got != want {
			t.Errorf("%q has the preamble %q, want %q", text, got, want)
		}
	}
}
