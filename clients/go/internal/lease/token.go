package lease

import (
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"
)

const (
	maxNameBytes = 200
	maxTokens    = 200

	// tokenParameter has a type for which no application registers a codec. pgx would pass a token that is
	// hidden from tracers through the application's codec for text.
	tokenParameter = "$2::cstring::text"
)

var tokenPattern = regexp.MustCompile(`^[1-9][0-9]{0,18}-[0-9a-f]{32}$`)

// Token is the permission to write under one fence.
type Token struct {
	Fence string
	// Text is "number-secret". An adopted one may list the tokens of several fences, separated by spaces.
	Text string
}

// Tokens are those of one lease, or of several.
type Tokens []Token

// ParseToken checks a token that another process has passed on.
func ParseToken(fence, text string) (Token, error) {
	if err := CheckName(fence); err != nil {
		return Token{}, err
	}
	words := strings.Fields(text)
	if len(words) == 0 || len(words) > maxTokens {
		return Token{}, ErrMalformedToken
	}
	for _, word := range words {
		if !tokenPattern.MatchString(word) || (Token{Text: word}).Number() == 0 {
			return Token{}, ErrMalformedToken
		}
	}
	return Token{fence, strings.Join(words, " ")}, nil
}

// CheckName has the rule of fencegate.is_fence_name. The client relies on it: slashes separate its lists.
func CheckName(name string) error {
	if name == "" || name == "." || name == ".." || len(name) > maxNameBytes || !utf8.ValidString(name) ||
		strings.Contains(name, "/") || strings.ContainsFunc(name, unicode.IsControl) {
		return fmt.Errorf("fencegate: the name of a lock must have 1 to %d bytes without slashes and control "+
			"characters, not %.200q", maxNameBytes, name)
	}
	return nil
}

// Number returns the public part of the token, or zero if that is no int64.
func (t Token) Number() int64 {
	digits, _, _ := strings.Cut(t.Text, "-")
	if number, err := strconv.ParseInt(digits, 10, 64); err == nil {
		return number
	}
	return 0
}

// LockKeys returns the key of each token's advisory lock, as fencegate.token_lock computes it.
func (t Tokens) LockKeys() (keys []int64) {
	for _, token := range t {
		for _, text := range strings.Fields(token.Text) {
			hash := sha256.Sum256([]byte(text))
			keys = append(keys, int64(binary.BigEndian.Uint64(hash[:])))
		}
	}
	return keys
}

// Fences returns the name of each fence.
func (t Tokens) Fences() []string {
	fences := make([]string, len(t))
	for i, token := range t {
		fences[i] = token.Fence
	}
	return fences
}

// Texts returns the text of each token.
func (t Tokens) Texts() []string {
	texts := make([]string, len(t))
	for i, token := range t {
		texts[i] = token.Text
	}
	return texts
}

// Lists returns the fences and the tokens as two parameters, for string_to_array(..., '/').
func (t Tokens) Lists() []string {
	return []string{strings.Join(t.Fences(), "/"), strings.Join(t.Texts(), "/")}
}

// Query returns a query that yields "true" if a condition on `fence` and `token` holds for all tokens.
func (t Tokens) Query(condition string) (sql string, args []string) {
	from := "(select $1::text, " + tokenParameter + ")"
	if len(t) > 1 {
		from = "unnest(string_to_array($1, '/'), string_to_array(" + tokenParameter + ", '/'))"
		condition = "bool_and(" + condition + ")"
	}
	return "select (" + condition + ")::text from " + from + " held (fence, token)", t.Lists()
}

// Call is [Tokens.Query] for a function of the schema fencegate that takes a fence and its token.
func (t Tokens) Call(function string) (sql string, args []string) {
	return "select " + t.Expression(function), t.Lists()
}

// Aurora's replicas can forward writes. Naming a catalog makes Pgpool-II send this query to where writes go.
const isOnStandby = `pg_catalog.pg_is_in_recovery() and current_setting('transaction_read_only') = 'on'
	and (true or exists (select from pg_catalog.pg_am))`

// UnlessOnStandby is [Tokens.Expression] for a guard. On a standby it yields "standby", and calls nothing: a
// transaction that has begun there cannot write, not even after a promotion.
func (t Tokens) UnlessOnStandby(function string) string {
	return "case when " + isOnStandby + " then 'standby' else " + t.Expression(function) + " end"
}

// Expression is the column of [Tokens.Call]. For one token it has no subquery, which is slow to plan.
func (t Tokens) Expression(function string) string {
	if len(t) == 1 {
		return "(fencegate." + function + "($1::text, " + tokenParameter + "))::text"
	}
	sql, _ := t.Query("fencegate." + function + "(fence, token)")
	return "(" + sql + ")"
}
