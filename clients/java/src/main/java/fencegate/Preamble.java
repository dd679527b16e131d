package fencegate;

import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.ArrayList;
import java.util.List;
import java.util.Set;

/**
 * The first commands of a script that have to precede its snapshot, such as {@code lock table}.
 * {@code enter} takes that snapshot, so the guard runs them first. The script then repeats them.
 */
final class Preamble {
  static final Preamble NONE = new Preamble(List.of(), null);

  private static final Set<String> REPEATABLE = Set.of("begin", "start", "set", "lock");

  private final List<String> texts;
  private final Statement origin;
  private volatile Statement running;

  /** The origin is the program's statement, whose timeout applies. It may be null. */
  Preamble(List<String> texts, Statement origin) {
    this.texts = texts;
    this.origin = origin;
  }

  /** Leaves out settings after the last such command: after {@code set role}, enter may fail. */
  static String read(List<String> texts) {
    var commands = new ArrayList<String>();
    String preamble = "";
    for (String text : texts) {
      var scanner = new SqlScanner(text, false);
      do {
        int start = scanner.position();
        var words = new ArrayList<String>();
        for (String word; (word = scanner.nextWord()) != null; words.add(word)) {
          if (words.isEmpty() && !REPEATABLE.contains(word) || word.equals("?")) {
            return preamble;
          }
        }
        String command = text.substring(start, Math.min(scanner.position(), text.length()));
        if (command.contains("\\")) {
          // The server may end a string elsewhere, and find further commands.
          return preamble;
        }
        commands.add(command);
        if (precedesSnapshot(words)) {
          preamble = String.join("\n;", commands);
        }
      } while (scanner.skipToNextCommand());
    }
    return preamble;
  }

  private static boolean precedesSnapshot(List<String> words) {
    return words.indexOf("lock") == 0
        || words.contains("isolation")
        || words.contains("transaction_isolation");
  }

  /** The prefix begins the transaction, unless the driver does. */
  void run(Connection connection, String prefix) throws SQLException {
    String sql = read(texts);
    if (sql.isEmpty()) {
      return;
    }
    try (Statement statement = connection.createStatement()) {
      statement.setQueryTimeout(origin == null ? 0 : origin.getQueryTimeout());
      running = statement;
      statement.execute(prefix + sql);
    } finally {
      running = null;
    }
  }

  /** Any thread may call it. */
  void cancel() throws SQLException {
    Statement statement = running;
    if (statement != null) {
      statement.cancel();
    }
  }
}
