package fencegate;

import java.util.EnumSet;
import java.util.List;
import java.util.Set;

/**
 * What the guard reads from the texts that one call sends. A text never says whether it writes: the
 * first words of its commands only choose how it is guarded.
 */
final class StatementText {
  enum Kind {
    /** All commands control the transaction or the session. They may have to precede a snapshot. */
    CONTROL,
    /** The same, but one of them commits. */
    COMMIT,
    /** A command begins or ends a transaction, or rolls back a part, beside one that may write. */
    SPANNING,
    /** It may commit, unless it runs in a transaction block. */
    PROCEDURE,
    OTHER
  }

  private enum Command {
    BEGIN,
    COMMIT,
    ROLLBACK,
    RESET,
    SESSION,
    PROCEDURE,
    OTHER
  }

  /** Stands for a text that the guard cannot see. It gets the most careful treatment. */
  static final List<String> UNKNOWN = List.of("commit", "unknown");

  private final Set<Command> commands = EnumSet.noneOf(Command.class);

  StatementText(List<String> texts) {
    for (String text : texts) {
      read(new SqlScanner(text, false));
      // Where a string with a backslash ends depends on standard_conforming_strings.
      if (text.indexOf('\\') >= 0) {
        read(new SqlScanner(text, true));
      }
    }
  }

  Kind kind() {
    if (!commands.contains(Command.OTHER) && !commands.contains(Command.PROCEDURE)) {
      return commits() ? Kind.COMMIT : Kind.CONTROL;
    }
    if (begins() || commits() || rollsBack()) {
      return Kind.SPANNING;
    }
    return commands.contains(Command.PROCEDURE) ? Kind.PROCEDURE : Kind.OTHER;
  }

  boolean begins() {
    return commands.contains(Command.BEGIN);
  }

  boolean commits() {
    return commands.contains(Command.COMMIT);
  }

  boolean rollsBack() {
    return commands.contains(Command.ROLLBACK);
  }

  /** Whether it may undo an earlier {@code enter}, or reset the setting that has the token. */
  boolean mayUndoEnter() {
    return commits() || rollsBack() || commands.contains(Command.RESET);
  }

  private void read(SqlScanner scanner) {
    do {
      String first = scanner.nextWord();
      if (first != null) {
        String second = scanner.nextWord();
        commands.add(classify(first, second));
        if (first.equals("create") && createsRoutine(second, scanner)) {
          scanner.skipRoutine();
        }
      }
    } while (scanner.skipToNextCommand());
  }

  private static boolean createsRoutine(String second, SqlScanner rest) {
    String object =
        "or".equals(second) && "replace".equals(rest.nextWord()) ? rest.nextWord() : second;
    return "function".equals(object) || "procedure".equals(object);
  }

  private static Command classify(String first, String second) {
    // `commit prepared` and `rollback prepared` decide about the writes of another transaction.
    boolean isPrepared = "prepared".equals(second);
    return switch (first) {
      case "begin", "start" -> Command.BEGIN;
      case "commit", "end" -> isPrepared ? Command.OTHER : Command.COMMIT;
      case "rollback", "abort" -> isPrepared ? Command.OTHER : Command.ROLLBACK;
      case "prepare" -> "transaction".equals(second) ? Command.COMMIT : Command.OTHER;
      case "reset" -> Command.RESET;
      case "savepoint", "release", "set", "show", "lock", "listen", "unlisten", "discard" ->
          Command.SESSION;
      case "call", "do" -> Command.PROCEDURE;
      default -> Command.OTHER;
    };
  }
}
