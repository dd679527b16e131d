package guard

import (
	"regexp"
	"strings"
)

// headLength is enough for `create or replace function`.
const headLength = 4

var createRoutine = regexp.MustCompile(`^create (or replace )?(function|procedure) `)

// command is one command of a script.
type command struct {
	// Its first two tokens, in lower case.
	first, second string
	text          string
}

// readCommands splits a script. A backslash escapes in every string, or only in `e'...'`.
func readCommands(text string, backslashEscapes bool) (commands []command) {
	s := scanner{rest: text, backslashEscapes: backslashEscapes}
	s.afterLastSemicolon = len(text) - strings.LastIndexByte(text, ';') - 1
	for ; s.rest != ""; text = s.rest {
		if head := s.readCommand(); head[0] != "" {
			commands = append(commands, command{head[0], head[1], text[:len(text)-len(s.rest)]})
		}
	}
	return commands
}

// hasParameter reports whether the command has a placeholder such as $1 or @name, which pgx may fill in.
func (c command) hasParameter() bool {
	for s := (scanner{rest: c.text}); s.rest != ""; {
		if token := s.next(); token == "$" || token == "@" {
			return true
		}
	}
	return false
}

// outerWords returns the tokens outside parentheses, in lower case unless they are quoted names.
func (c command) outerWords() (words []string) {
	s, depth := scanner{rest: c.text}, 0
	for token := s.next(); token != "" && token != ";"; token = s.next() {
		switch {
		case token == "(":
			depth++
		case token == ")":
			depth--
		case depth == 0 && token[0] == '"':
			words = append(words, token)
		case depth == 0:
			words = append(words, strings.ToLower(token))
		}
	}
	return words
}

type scanner struct {
	rest                             string
	afterLastSemicolon               int
	backslashEscapes, inEscapeString bool
}

// readCommand moves past the next command and its semicolon, and returns its first tokens in lower case.
func (s *scanner) readCommand() (head [headLength]string) {
	count, depth, previous := 0, 0, ""
	for token := s.next(); token != "" && token != ";"; token = s.next() {
		if count < headLength {
			head[count] = strings.ToLower(token)
			count++
		} else if len(s.rest) <= s.afterLastSemicolon {
			s.rest = ""
		}
		switch {
		case token == "(":
			depth++
		case token == ")":
			depth--
		case depth == 0 && strings.EqualFold(previous, "begin") && strings.EqualFold(token, "atomic"):
			if createRoutine.MatchString(strings.Join(head[:], " ") + " ") {
				s.skipRoutineBody()
			}
		}
		previous = token
	}
	return head
}

// skipRoutineBody moves past the body's `end`. It stands where a command could begin, unlike that of `case`.
func (s *scanner) skipRoutineBody() {
	for isAtCommand := true; s.rest != ""; {
		token := s.next()
		if isAtCommand && strings.EqualFold(token, "end") {
			return
		}
		isAtCommand = token == ";"
	}
}

// next returns the next token, or "" at the end.
func (s *scanner) next() string {
	if s.rest = skipBlanks(s.rest); s.rest == "" {
		return ""
	}
	token := s.rest[:tokenLength(s.rest, s.backslashEscapes || s.inEscapeString)]
	s.rest = s.rest[len(token):]
	// A string that follows another one continues it.
	if token[0] != '\'' {
		s.inEscapeString = strings.EqualFold(token, "e") && strings.HasPrefix(s.rest, "'")
	}
	return token
}

// skipBlanks removes white space and comments from the start of the text.
func skipBlanks(text string) string {
	for depth := 0; text != ""; {
		switch {
		case strings.HasPrefix(text, "/*"):
			depth, text = depth+1, text[2:]
		case depth > 0 && strings.HasPrefix(text, "*/"):
			depth, text = depth-1, text[2:]
		case depth > 0 || strings.IndexByte(" \t\n\r\f\v", text[0]) >= 0:
			text = text[1:]
		case strings.HasPrefix(text, "--"):
			end := strings.IndexAny(text, "\n\r")
			if end < 0 {
				return ""
			}
			text = text[end:]
		default:
			return text
		}
	}
	return ""
}

func tokenLength(text string, backslashEscapes bool) int {
	switch first := text[0]; {
	case isLetter(first):
		return 1 + wordLength(text[1:], "$")
	case first == '\'' || first == '"':
		for end := 1; end < len(text); end++ {
			if text[end] == first {
				return end + 1
			} else if text[end] == '\\' && first == '\'' && backslashEscapes {
				end++
			}
		}
		return len(text)
	case first == '$' && len(text) > 1 && !isDigit(text[1]):
		end := 1 + wordLength(text[1:], "")
		if !strings.HasPrefix(text[end:], "$") {
			return 1
		}
		tag := text[:end+1]
		_, rest, _ := strings.Cut(text[len(tag):], tag)
		return len(text) - len(rest)
	}
	return 1
}

// wordLength counts the letters, digits and other given bytes at the start of the text.
func wordLength(text, others string) int {
	for end := range len(text) {
		if !isLetter(text[end]) && !isDigit(text[end]) && strings.IndexByte(others, text[end]) < 0 {
			return end
		}
	}
	return len(text)
}

func isLetter(b byte) bool {
	return 'a' <= b && b <= 'z' || 'A' <= b && b <= 'Z' || b == '_' || b >= 0x80
}
func isDigit(b byte) bool { return '0' <= b && b <= '9' }
