package guard

import (
	"reflect"
	"slices"
	"strings"
)

// Statement is the little that the guard reads from SQL text. Text never decides what writes. The zero value
// is a statement about which nothing is known.
type Statement struct {
	// It only controls the transaction or the session, and may have to come before the first snapshot.
	isControl bool
	// It begins, ends or partly rolls back a transaction.
	hasBoundary bool
	// After it, the transaction that was open is certainly over.
	endsTransaction bool
	// It is known to leave the transaction as it is. After any other statement the guard enters again.
	keepsTransaction bool
	// It calls a procedure, which may commit.
	isProcedure bool
	// It has a `copy`, whose messages a driver does not expect in a batch.
	hasCopy  bool
	isSingle bool
	preamble preamble
	commands []command
}

// Plain is a single statement that neither begins nor ends a transaction.
var Plain = Statement{keepsTransaction: true, isSingle: true}

// Classify reads the texts that a driver sends together.
func Classify(texts ...string) Statement {
	var standard, escaped []command
	for _, text := range texts {
		commands := readCommands(text, false)
		standard = append(standard, commands...)
		// Where a string ends depends on the setting standard_conforming_strings, so both readings count.
		if strings.Contains(text, `\`) && strings.Contains(text, ";") {
			commands = readCommands(text, true)
		}
		escaped = append(escaped, commands...)
	}
	if len(standard) == 0 {
		return Statement{}
	}
	statement := Statement{
		isControl:        true,
		keepsTransaction: true,
		isSingle:         len(standard) == 1 && len(escaped) == 1,
		preamble:         preambleOf(standard, escaped),
		commands:         standard,
	}
	for _, c := range slices.Concat(standard, escaped) {
		statement.isControl = statement.isControl && (c.isBoundary() || c.isSetting())
		statement.hasBoundary = statement.hasBoundary || c.isBoundary()
		statement.endsTransaction = statement.endsTransaction || c.endsTransaction()
		statement.keepsTransaction = statement.keepsTransaction && c.keepsTransaction()
		statement.isProcedure = statement.isProcedure || c.first == "call" || c.first == "do"
		statement.hasCopy = statement.hasCopy || c.first == "copy"
	}
	return statement
}

// FitsBatch reports whether a driver may send `enter` and the statement as one implicit transaction.
func (s Statement) FitsBatch() bool {
	return s.isSingle && s.keepsTransaction && !s.isControl && !s.hasCopy
}

// IsControl reports whether the guard sends the statement as it is.
func (s Statement) IsControl() bool { return s.isControl }

// IsGuardedLike reports whether the guard treats the two statements alike.
func (s Statement) IsGuardedLike(other Statement) bool {
	s.commands, other.commands = nil, nil
	return reflect.DeepEqual(s, other)
}

func (c command) isBoundary() bool {
	switch c.first {
	case "begin", "commit", "end", "rollback", "abort":
		// `commit prepared` makes the writes of another transaction visible.
		return c.second == "" || c.hasTwoWords() && c.second != "prepared"
	case "start", "prepare":
		return c.second == "transaction"
	}
	return false
}

// endsTransaction leaves out every longer form of `rollback`, which may name a savepoint.
func (c command) endsTransaction() bool {
	begins := c.first == "begin" || c.first == "start"
	return c.isBoundary() && !begins && (c.first != "rollback" || c.second == "")
}

func (c command) isSetting() bool {
	settings := []string{
		"savepoint", "release", "set", "reset", "show", "lock", "listen", "unlisten", "discard",
	}
	return slices.Contains(settings, c.first) && c.hasTwoWords() || c.first == "unlisten" && c.second == "*"
}

func (c command) keepsTransaction() bool {
	common := []string{"select", "insert", "update", "delete", "merge", "with", "values", "copy", "fetch"}
	return slices.Contains(common, c.first) && c.second != "" || c.isSetting() && c.first != "reset"
}

// hasTwoWords tells SQL from the name of a prepared statement, such as "set-price", which pgx also accepts.
func (c command) hasTwoWords() bool {
	return c.second != "" && (isLetter(c.second[0]) || c.second[0] == '"')
}
