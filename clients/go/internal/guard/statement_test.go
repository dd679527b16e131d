package guard

import "testing"

func TestOnlyControlOfTheTransactionPassesUnguarded(t *testing.T) {
	for text, want := range map[string]bool{
		"begin":                                  true,
		"/* a /* b */ c */ ROLLBACK TO x;":       true,
		"set local a = 1; lock table t":          true,
		`savepoint "a b"`:                        true,
		"start transaction":                      true,
		"":                                       false,
		"commit prepared 'x'":                    false,
		"set a = 1; delete from t":               false,
		"set a = '\\'; delete from t; --'":       false,
		"set a = '\\''; delete from t; --'":      false,
		"-- begin\rdelete from t":                false,
		"/* /* */ begin */ delete from t":        false,
		"prepare p as delete from t":             false,
		"set-price":                              false,
		"release":                                false,
		"end.of.month":                           false,
		"set a = b$c$; delete from t; -- $c$":    false,
		"set a = e'x'\n'\\''; delete from t --'": false,
	} {
		if got := Classify(text).isControl; got != want {
			t.Errorf("%q: control is %t", text, got)
		}
	}
}

func TestBoundariesAreFoundOutsideStringsAndComments(t *testing.T) {
	for text, want := range map[string]bool{
		"select 1; commit; select 2": true,
		"select 1;END":               true,
		"select ';--', $a$ ' $a$, e'\\''; /* ; */ commit; a":   true,
		`select "'"; abort; select "'"`:                        true,
		"select $1; prepare transaction 'x'; select $1":        true,
		"select 'a; commit'":                                   false,
		"select 1 -- ; commit":                                 false,
		"do $$ begin perform 1; end $$; select 1":              false,
		"create function f() as $é$ begin; $$; end $é$; table": false,
	} {
		if got := Classify(text).hasBoundary; got != want {
			t.Errorf("%q: boundary is %t", text, got)
		}
	}
}
