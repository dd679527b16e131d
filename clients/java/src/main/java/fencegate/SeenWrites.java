package fencegate;

import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.ArrayList;
import java.util.List;
import java.util.Set;
import java.util.stream.IntStream;
import java.util.stream.LongStream;

/**
 * Records whether the results of a transaction have shown a write. Postgres cannot tell that any
 * more once the transaction is aborted or disconnected. It never decides what is guarded.
 *
 * <p>pgjdbc hides command tags, so the verb of each command stands in for its tag.
 */
final class SeenWrites {
  private static final Set<String> DML = Set.of("insert", "update", "delete", "merge");
  private static final Set<String> DDL =
      Set.of("create", "alter", "drop", "truncate", "grant", "revoke", "comment", "refresh");

  /**
   * The savepoints since the first write, as names or as objects of JDBC. A rollback to any other
   * one undoes all writes.
   */
  private final List<Object> savepoints = new ArrayList<>();

  private boolean hasWritten;

  boolean hasWritten() {
    return hasWritten;
  }

  void add() {
    hasWritten = true;
  }

  void clear() {
    hasWritten = false;
    savepoints.clear();
  }

  void setSavepoint(Object savepoint) {
    if (hasWritten) {
      savepoints.add(savepoint);
    }
  }

  void releaseSavepoint(Object savepoint) {
    keepSavepoints(Math.max(savepoints.lastIndexOf(savepoint), 0));
  }

  void rollBackTo(Object savepoint) {
    keepSavepoints(savepoints.lastIndexOf(savepoint) + 1);
    hasWritten = !savepoints.isEmpty();
  }

  private void keepSavepoints(int count) {
    savepoints.subList(count, savepoints.size()).clear();
  }

  /** Notes a call that has succeeded, given what its {@code execute} method has returned. */
  void noteResult(List<String> texts, Statement statement, Object result) {
    boolean hasRows;
    try {
      hasRows = hasRows(statement, result);
    } catch (SQLException closed) {
      hasRows = false;
    }
    note(texts, hasRows);
  }

  /** {@code hasRows} is about the first command of a script, whose result the driver shows. */
  void note(List<String> texts, boolean hasRows) {
    for (String text : texts) {
      var scanner = new SqlScanner(text, false);
      noteCommand(scanner, hasRows);
      while (scanner.skipToNextCommand()) {
        noteCommand(scanner, false);
      }
    }
  }

  private void noteCommand(SqlScanner scanner, boolean hasRows) {
    String verb = readVerb(scanner);
    switch (verb) {
      case "savepoint" -> setSavepoint(scanner.lastName());
      case "release" -> releaseSavepoint(scanner.lastName());
      case "rollback" -> rollBackTo(scanner.lastName());
      case "commit", "end", "abort" -> clear();
      default -> hasWritten |= DDL.contains(verb) || hasRows && DML.contains(verb);
    }
    if (verb.equals("create")) {
      scanner.skipRoutine();
    }
  }

  /** Returns the first word of a command, or the verb that follows its {@code with} clause. */
  private static String readVerb(SqlScanner scanner) {
    String word = scanner.nextWord();
    if ("with".equals(word)) {
      for (int depth = 0; (word = scanner.nextWord()) != null; ) {
        depth += word.equals("(") ? 1 : word.equals(")") ? -1 : 0;
        if (depth == 0 && (word.equals("select") || DML.contains(word))) {
          break;
        }
      }
    }
    return word == null ? "" : word;
  }

  /** In a batch, a negative count stands for an unknown number of rows. */
  private static boolean hasRows(Statement statement, Object result) throws SQLException {
    if (result instanceof int[] counts) {
      return IntStream.of(counts).anyMatch(count -> count != 0);
    }
    if (result instanceof long[] counts) {
      return LongStream.of(counts).anyMatch(count -> count != 0);
    }
    if (result instanceof Number count) {
      return count.longValue() > 0;
    }
    if (result instanceof ResultSet rows) {
      return rows.isBeforeFirst();
    }
    return Boolean.TRUE.equals(result)
        ? hasRows(statement, statement.getResultSet())
        : statement.getUpdateCount() > 0;
  }
}
