package fencegate;

import java.sql.SQLException;
import java.sql.SQLWarning;
import java.util.Objects;
import java.util.stream.Stream;
import org.postgresql.util.PSQLException;
import org.postgresql.util.PSQLWarning;

/** What the errors of the database mean. */
final class Errors {
  static final System.Logger LOG = System.getLogger("fencegate");

  static final String CONNECTION_FAILURE = "08006";
  static final String HELD_ELSEWHERE = "ZF007";
  static final String ALREADY_COMPLETED = "ZF008";
  static final String LOCK_NOT_AVAILABLE = "55P03";
  static final String ADMIN_SHUTDOWN = "57P01";
  static final String IN_FAILED_TRANSACTION = "25P02";
  static final String UNKNOWN_PREPARED_STATEMENT = "26000";
  static final String TOO_MANY_CONNECTIONS = "53300";
  static final String IN_USE = "55006";
  static final String INSUFFICIENT_PRIVILEGE = "42501";

  /** The driver lacks what the server demands, such as a password. A retry cannot help. */
  private static final String LOGIN_IMPOSSIBLE = "08004";

  private static final int MAX_CAUSES = 50;

  private Errors() {}

  static void require(boolean condition, String message) {
    if (!condition) {
      throw new IllegalArgumentException(message);
    }
  }

  /** The error and its causes, which may form a circle. */
  static Stream<Throwable> causes(Throwable error) {
    return Stream.iterate(error, Objects::nonNull, Throwable::getCause).limit(MAX_CAUSES);
  }

  static void warnOfFailedRelease(Object lease, RuntimeException error) {
    LOG.log(System.Logger.Level.WARNING, "could not release " + lease + ": " + error.getMessage());
  }

  /** Whether the error or its cause has an SQLSTATE that begins with one of these. */
  static boolean hasState(Throwable error, String... prefixes) {
    Throwable source = error instanceof SQLException ? error : error.getCause();
    return source instanceof SQLException e
        && Stream.of(prefixes).anyMatch(Objects.toString(e.getSQLState(), "")::startsWith);
  }

  /** Whether the connection broke, or the server stops, starts, or has too many connections. */
  static boolean isDisconnection(SQLException error) {
    return hasState(error, "08", "57P", TOO_MANY_CONNECTIONS, "25P03")
        && !hasState(error, LOGIN_IMPOSSIBLE);
  }

  /** "Cannot run inside a transaction block", or "invalid transaction termination". */
  static boolean needsOwnTransactions(Throwable error) {
    return hasState(error, "25001", "2D000");
  }

  /** Whether Postgres has rejected the role or its password. */
  static boolean isRejectedLogin(SQLException error) {
    return hasState(error, "28", LOGIN_IMPOSSIBLE);
  }

  /** Whether Postgres or a pooler has ended the session with this error. */
  static boolean isFatal(SQLException error) {
    return error instanceof PSQLException e
        && e.getServerErrorMessage() != null
        && Stream.of("FATAL", "PANIC")
            .anyMatch(s -> s.equals(e.getServerErrorMessage().getSeverity()));
  }

  /** Whether a commit's wait for a standby was cancelled. The warning's text may be translated. */
  static boolean hasStandbyWarning(SQLWarning first) {
    return Stream.iterate(first, Objects::nonNull, SQLWarning::getNextWarning)
        .anyMatch(warning ->
            warning instanceof PSQLWarning w
                && "SyncRepWaitForLSN".equals(w.getServerErrorMessage().getRoutine()));
  }

  static RuntimeException translate(SQLException error) {
    if (isDisconnection(error)) {
      return new NoAnswerException("Postgres did not answer: " + message(error), error);
    }
    if (hasState(error, "22021", "22023", "ZF004")) {
      return new IllegalArgumentException(message(error), error);
    }
    if (hasState(error, "22007") && error instanceof PSQLException e) {
      String hint = e.getServerErrorMessage().getHint();
      return new IllegalArgumentException(message(error) + ". " + hint, error);
    }
    if (hasState(error, "3F000", "42883", "42P01")) {
      return oldSchema(error);
    }
    return new FencegateException(message(error), error);
  }

  /** The cause is null if the server has reported no error. */
  static FencegateException oldSchema(SQLException cause) {
    return new FencegateException(
        "the schema fencegate is missing or too old: call Fencegate.migrate() as its owner", cause);
  }

  /** The server's message, without the driver's additions. */
  static String message(SQLException error) {
    return error instanceof PSQLException e && e.getServerErrorMessage() != null
        ? e.getServerErrorMessage().getMessage()
        : error.getMessage();
  }
}
