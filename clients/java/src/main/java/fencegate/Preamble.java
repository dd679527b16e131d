package fencegate;

import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.ArrayList;
import java.util.List;
import java.util.Set;
import java.util.stream.Collectors;
import java.util.stream.Stream;

/**
 * The first commands of a script that have to precede its snapshot, such as {@code lock table}.
 * {@code enter} takes that snapshot, so the guard runs them first. The script then repeats them.
 *
 * <p>At read committed, each command gets a new snapshot, so {@code enter} can come first.
 * Otherwise the guard undoes a {@code set role}, because the new role may not be allowed to enter.
 */
final class Preamble {
  static final Preamble NONE = new Preamble(List.of(), null);

  private static final Set<String> REPEATABLE = Set.of("begin", "start", "set", "lock");

  record Command(String text, List<String> words) {
    boolean setsIsolation() {
      return !isLock() && (words.contains("isolation") || words.contains("transaction_isolation"));
    }

    boolean isLock() {
      return words.indexOf("lock") == 0;
    }
  }

  private final List<String> texts;
  private final Statement origin;
  private volatile Statement running;

  /** The origin is the program's statement, whose timeout applies. It may be null. */
  Preamble(List<String> texts, Statement origin) {
    this.texts = texts;
    this.origin = origin;
  }

  /** Leaves out settings after the last such command: after {@code set role}, enter may fail. */
  static List<Command> read(List<String> texts) {
    var commands = new ArrayList<Command>();
    List<Command> preamble = List.of();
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
        int end = Math.min(scanner.position(), text.length());
        var command = new Command(text.substring(start, end), words);
        if (command.text.contains("\\")) {
          // The server may end a string elsewhere, and find further commands.
          return preamble;
        }
        commands.add(command);
        if (command.isLock() || command.setsIsolation()) {
          preamble = List.copyOf(commands);
        }
      } while (scanner.skipToNextCommand());
    }
    return preamble;
  }

  static String join(Stream<Command> commands) {
    return commands.map(Command::text).collect(Collectors.joining("\n;"));
  }

  /** The prefix begins the transaction, unless the driver does. */
  void run(
      Connection connection, String prefix, SqlCall<Boolean> hasFixedSnapshot, SqlCall<String> role)
      throws SQLException {
    List<Command> commands = read(texts);
    if (commands.isEmpty()) {
      return;
    }
    execute(connection, prefix + join(commands.stream().filter(Command::setsIsolation)));
    if (hasFixedSnapshot.run()) {
      String script = join(commands.stream());
      if (commands.stream().anyMatch(command -> command.words.contains("role"))) {
        script += "\n; set local role \"" + role.run().replace("\"", "\"\"") + '"';
      }
      execute(connection, script);
    }
  }

  private void execute(Connection connection, String sql) throws SQLException {
    if (sql.isEmpty()) {
      return;
    }
    try (Statement statement = connection.createStatement()) {
      statement.setQueryTimeout(origin == null ? 0 : origin.getQueryTimeout());
      running = statement;
      statement.execute(sql);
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
