package fencegate;

import java.util.Locale;

/** Finds the words and the ends of the commands in a text, outside strings, names and comments. */
final class SqlScanner {
  private final String text;
  private final boolean backslashEscapes;
  private final int lastSemicolon;
  private int position;

  /** With {@code backslashEscapes}, a backslash also escapes in strings without the prefix E. */
  SqlScanner(String text, boolean backslashEscapes) {
    this.text = text;
    this.backslashEscapes = backslashEscapes;
    this.lastSemicolon = text.lastIndexOf(';');
  }

  /**
   * Returns the next word in lower case, the first character of another token, or null at a
   * semicolon and at the end.
   */
  String nextWord() {
    skipBlanks();
    if (position >= text.length() || at(position) == ';') {
      return null;
    }
    int start = position;
    return skipToken()
        ? text.substring(start, position).toLowerCase(Locale.ROOT)
        : String.valueOf(at(start));
  }

  /** Reads the rest of the command, and returns its last token as the name that Postgres sees. */
  String lastName() {
    String name = "";
    int start = position;
    for (String word; (word = nextWord()) != null; start = position) {
      name = word.equals("\"") ? text.substring(start, position).strip().replace("\"", "") : word;
    }
    return name;
  }

  int position() {
    return position;
  }

  /**
   * Skips the rest of a {@code create function} or {@code create procedure}. A body in standard SQL
   * has semicolons. Its {@code end} stands where a command could, unlike that of {@code case}.
   */
  void skipRoutine() {
    int depth = 0;
    String previous = "";
    for (String word; (word = nextWord()) != null; previous = word) {
      depth += word.equals("(") ? 1 : word.equals(")") ? -1 : 0;
      if (depth == 0 && previous.equals("begin") && word.equals("atomic")) {
        skipRoutineBody();
      }
    }
  }

  private void skipRoutineBody() {
    while (!"end".equals(nextWord())) {
      if (!skipToNextCommand()) {
        return;
      }
    }
  }

  /** Returns false if no further command can follow. */
  boolean skipToNextCommand() {
    for (skipBlanks(); position <= lastSemicolon; skipBlanks()) {
      if (at(position) == ';') {
        position++;
        return true;
      }
      skipToken();
    }
    return false;
  }

  /** Returns whether the token was a word. */
  private boolean skipToken() {
    char first = at(position++);
    if (first == '\'' || first == '"') {
      skipQuoted(first, first == '\'' && backslashEscapes);
    } else if ((first == 'e' || first == 'E') && at(position) == '\'') {
      position++;
      skipQuoted('\'', true);
    } else if (first == '$') {
      skipDollarQuoted();
    } else if (isLetter(first)) {
      while (isLetter(at(position)) || isDigit(at(position)) || at(position) == '$') {
        position++;
      }
      return true;
    }
    return false;
  }

  private void skipQuoted(char quote, boolean hasEscapes) {
    while (position < text.length()) {
      char next = at(position++);
      if (next == '\\' && hasEscapes || next == quote && at(position) == quote) {
        position++;
      } else if (next == quote) {
        return;
      }
    }
  }

  /** Stays behind the dollar sign if that begins no tag, as in {@code $1}. */
  private void skipDollarQuoted() {
    int end = position;
    while (isLetter(at(end)) || end > position && isDigit(at(end))) {
      end++;
    }
    if (at(end) == '$') {
      String tag = text.substring(position - 1, end + 1);
      int close = text.indexOf(tag, end + 1);
      position = close < 0 ? text.length() : close + tag.length();
    }
  }

  private void skipBlanks() {
    while (position < text.length()) {
      if (at(position) <= ' ') {
        position++;
      } else if (text.startsWith("--", position)) {
        while (position < text.length() && at(position) != '\n' && at(position) != '\r') {
          position++;
        }
      } else if (text.startsWith("/*", position)) {
        skipNestedComments();
      } else {
        return;
      }
    }
  }

  private void skipNestedComments() {
    int depth = 0;
    do {
      int change = text.startsWith("/*", position) ? 1 : text.startsWith("*/", position) ? -1 : 0;
      depth += change;
      position += change == 0 ? 1 : 2;
    } while (depth > 0 && position < text.length());
  }

  private char at(int index) {
    return index < text.length() ? text.charAt(index) : 0;
  }

  private static boolean isLetter(char c) {
    return c >= 'a' && c <= 'z' || c >= 'A' && c <= 'Z' || c == '_' || c >= 0x80;
  }

  private static boolean isDigit(char c) {
    return c >= '0' && c <= '9';
  }
}
