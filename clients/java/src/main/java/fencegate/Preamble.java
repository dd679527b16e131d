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
 * <p>At read committed, each command gets a new snapshot, so {@code enter} can precede the locks.
 * If the script sets a role, the earlier role enters if it may, and otherwise the script's role.
 */
final class Preamble {
  static final Preamble NONE = new Preamble(List.of(), null);

  private static final Set<String> REPEATABLE = Set.of("begin", "start", "set", "lock");

  private static final String RESTORE_ROLE =
      """
      select set_config('role', name, true) from cast(? as text) name
       where has_schema_privilege(coalesce(nullif(name, 'none'), session_user),
                                  to_regnamespace('fencegate')::oid, 'usage') is not false\
      """;

  record Command(String text, List<String> words) {
    boolean setsIsolation() {
      return !isLock() && (words.contains("isolation") || words.contains("transaction_isolation"));
    }

    boolean setsRole() {
      return !isLock() && words.contains("role");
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
    boolean isFixed = hasFixedSnapshot.run();
    String firstRole = commands.stream().anyMatch(Command::setsRole) ? role.run() : null;
    execute(connection, join(commands.stream().filter(command -> isFixed || command.setsRole())));
    if (firstRole != null) {
      try (var restore = connection.prepareStatement(RESTORE_ROLE)) {
        restore.setString(1, firstRole);
        restore.execute();
      }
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
