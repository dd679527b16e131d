package fencegate;

import java.sql.SQLException;
import java.util.ArrayList;
import java.util.List;
import java.util.Locale;
import java.util.Set;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import org.postgresql.core.BaseConnection;
import org.postgresql.core.Query;

/**
 * The first word of each command that one call sends. The words never say whether it writes. They
 * only choose how it is guarded, and name the few commands that cannot follow {@code enter}.
 */
record Commands(List<String> words) {
  /** They have to come before the first snapshot, or clean up after a refusal. */
  private static final Set<String> CONTROL =
      Set.of("begin start set reset show lock listen unlisten discard rollback abort".split(" "));

  private static final Set<String> BEGINS = Set.of("begin", "start");
  private static final Set<String> COMMITS = Set.of("commit", "end", "prepare");
  private static final Set<String> ROLLBACKS = Set.of("rollback", "abort");
  private static final Set<String> PROCEDURES = Set.of("call", "do");

  private static final Pattern WORD = Pattern.compile("\\w+|.", Pattern.DOTALL);
  private static final Pattern BLANK = Pattern.compile("[\\s;]+|--[^\\n\\r]*|/\\*");
  private static final Pattern COMMENT_MARK = Pattern.compile("/\\*|\\*/");

  static Commands of(List<String> texts, BaseConnection driver) throws SQLException {
    var words = new ArrayList<String>();
    for (String text : texts) {
      // The driver splits a text, and the server refuses a part that has several commands.
      Query[] parts =
          text.contains(";")
              ? driver.getQueryExecutor().createSimpleQuery(text).getSubqueries()
              : null;
      if (parts == null) {
        addFirstWord(text, words);
      } else {
        for (Query part : parts) {
          addFirstWord(part.getNativeSql(), words);
        }
      }
    }
    return new Commands(words);
  }

  boolean isControl() {
    return !words.isEmpty() && CONTROL.containsAll(words);
  }

  boolean begins() {
    return hasAny(BEGINS);
  }

  boolean commits() {
    return hasAny(COMMITS);
  }

  /** Whether they may end the transaction or a savepoint, and with it an earlier {@code enter}. */
  boolean mayUndoEnter() {
    return commits() || hasAny(ROLLBACKS);
  }

  /** Whether they may begin or end a transaction, and go on in another one. */
  boolean maySpanTransactions(boolean isInTransaction) {
    return words.size() > 1 && (begins() || mayUndoEnter())
        || !isInTransaction && hasAny(PROCEDURES);
  }

  private boolean hasAny(Set<String> wanted) {
    return words.stream().anyMatch(wanted::contains);
  }

  private static void addFirstWord(String text, List<String> words) {
    Matcher word = WORD.matcher(text);
    if (word.find(skipBlanks(text))) {
      words.add(word.group().toLowerCase(Locale.ROOT));
    }
  }

  /** Returns the first position that is no white space or comment. */
  private static int skipBlanks(String text) {
    int position = 0;
    Matcher blank = BLANK.matcher(text);
    while (blank.region(position, text.length()).lookingAt()) {
      position = blank.end();
      // Comments nest.
      for (int depth = blank.group().equals("/*") ? 1 : 0; depth > 0; ) {
        Matcher mark = COMMENT_MARK.matcher(text);
        if (!mark.find(position)) {
          return text.length();
        }
        position = mark.end();
        depth += mark.group().equals("/*") ? 1 : -1;
      }
    }
    return position;
  }
}
