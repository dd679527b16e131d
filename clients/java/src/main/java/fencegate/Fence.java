package fencegate;

import java.util.Arrays;
import java.util.regex.Pattern;

/** A fence, and this client's token for it. An adopted token may be a list of several. */
record Fence(String name, String token) {
  private static final Pattern TOKEN = Pattern.compile("[1-9][0-9]{0,18}-[0-9a-f]{32}");

  /** Whether the text consists of tokens, separated by spaces. */
  static boolean isToken(String text) {
    try {
      return Arrays.stream(text.split(" ", -1))
          .allMatch(token -> TOKEN.matcher(token).matches() && numberOf(token) > 0);
    } catch (NumberFormatException e) {
      return false;
    }
  }

  private static long numberOf(String token) {
    return Long.parseLong(token, 0, token.indexOf('-'), 10);
  }

  long number() {
    return numberOf(token);
  }

  /** Leaves out the token's secret. */
  @Override
  public String toString() {
    return name + " " + number();
  }
}
