package fencegate;

import java.util.Arrays;
import java.util.regex.Pattern;

/** A token, and the fence that it is for. The text of an adopted token may be a list of several. */
record Token(String fence, String text) {
  private static final Pattern FORMAT = Pattern.compile("[1-9][0-9]{0,18}-[0-9a-f]{32}");

  /** Whether the text consists of tokens, separated by spaces. */
  static boolean isWellFormed(String text) {
    try {
      return Arrays.stream(text.split(" ", -1))
          .allMatch(token -> FORMAT.matcher(token).matches() && numberOf(token) > 0);
    } catch (NumberFormatException e) {
      return false;
    }
  }

  private static long numberOf(String token) {
    return Long.parseLong(token, 0, token.indexOf('-'), 10);
  }

  long number() {
    return numberOf(text);
  }

  /** Leaves out the token's secret. */
  @Override
  public String toString() {
    return fence + " " + number();
  }
}
