package guard

import (
	"slices"
	"strings"
	"sync/atomic"
)

// SeenWrites records whether the results of a transaction have shown a write. Postgres cannot tell that any
// more once the transaction is aborted or disconnected. It never decides what is guarded.
type SeenWrites struct {
	// The end of the work reads it from another goroutine.
	hasWritten atomic.Bool
	// The savepoints since the first write. A rollback to any other one undoes all writes.
	savepoints []string
}

// Add notes that a statement has changed rows.
func (w *SeenWrites) Add() { w.hasWritten.Store(true) }

// SetSavepoint notes a new savepoint.
func (w *SeenWrites) SetSavepoint(name string) {
	if w.hasWritten.Load() {
		w.savepoints = append(w.savepoints, name)
	}
}

// ReleaseSavepoint forgets a savepoint, and all later ones.
func (w *SeenWrites) ReleaseSavepoint(name string) {
	w.savepoints = w.savepoints[:max(w.find(name), 0)]
}

// RollBackTo forgets what has followed a savepoint.
func (w *SeenWrites) RollBackTo(name string) {
	if index := w.find(name); index >= 0 {
		w.savepoints = w.savepoints[:index+1]
	} else {
		w.clear()
	}
}

// find returns the index of the latest savepoint of that name, or -1.
func (w *SeenWrites) find(name string) int {
	for index, savepoint := range slices.Backward(w.savepoints) {
		if savepoint == name {
			return index
		}
	}
	return -1
}

func (w *SeenWrites) clear() {
	w.hasWritten.Store(false)
	w.savepoints = nil
}

// Note takes a statement and its error, and follows its DDL, savepoints and rollbacks. A rollback counts even
// if it has failed, because the application has given those writes up.
func (w *SeenWrites) Note(statement Statement, err error) {
	for _, c := range statement.commands {
		switch {
		case c.first == "rollback":
			w.RollBackTo(c.savepoint())
		case err != nil:
		case c.first == "savepoint":
			w.SetSavepoint(c.savepoint())
		case c.first == "release":
			w.ReleaseSavepoint(c.savepoint())
		case c.isDDL():
			w.Add()
		}
	}
}

// savepoint returns the name with which the command ends.
func (c command) savepoint() string {
	words := c.outerWords()
	return strings.Trim(words[len(words)-1], `"`)
}

func (c command) isDDL() bool {
	verbs := []string{"create", "alter", "drop", "truncate", "grant", "revoke", "comment", "refresh"}
	return slices.Contains(verbs, c.first) && c.hasTwoWords()
}

// changesRows reports whether the rows that the command counts or returns are rows that it has changed. It
// stands in for the command tag, which database/sql hides.
func (c command) changesRows() bool {
	verbs := []string{"insert", "update", "delete", "merge"}
	switch c.first {
	case "copy":
		return slices.Contains(c.outerWords(), "from")
	case "with":
		for _, word := range c.outerWords() {
			if word == "select" || slices.Contains(verbs, word) {
				return word != "select"
			}
		}
	}
	return slices.Contains(verbs, c.first)
}

// endsWithChange reports whether the last command changes rows. Drivers report only its count.
func (s Statement) endsWithChange() bool {
	return len(s.commands) > 0 && s.commands[len(s.commands)-1].changesRows()
}
