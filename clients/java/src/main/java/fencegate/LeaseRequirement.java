package fencegate;

import fencegate.StatementText.Kind;
import java.sql.BatchUpdateException;
import java.sql.SQLException;

/**
 * Enforces {@link Fencegate#requireLease} on one borrowed connection, for calls that have no lease.
 * Before a transaction can commit, Postgres checks that it has not written, or has entered a fence.
 * A statement in autocommit gets a transaction for that.
 *
 * <p>Under JTA, or on a pool that turns autocommit off, the check also follows each statement. The
 * application must then lock before its first write.
 */
final class LeaseRequirement {
  /**
   * Fails if the transaction has written, and holds the lock of none of its tokens. It calls no
   * function of the schema fencegate, which a reader's role or a replica may lack.
   */
  private static final String REQUIRE_FENCE =
      """
      do $$ begin
        if pg_current_xact_id_if_assigned() is null then return; end if;
        perform from pg_locks l, string_to_table(current_setting('fencegate.token', true), ' ') token
          where l.pid = pg_backend_pid() and l.locktype = 'advisory' and l.mode = 'ShareLock'
            and int8send(l.classid::bigint << 32 | l.objid::bigint)
                = substr(sha256(convert_to(token, 'UTF8')), 1, 8);
        if not found then
          raise sqlstate 'ZN001' using message = 'fencegate: a write without a token';
        end if;
      end $$\
      """;

  private static final String NO_FENCE = "ZN001";

  private final Pgjdbc connection;
  private final Enter enter;
  private boolean hasRunStatement;

  LeaseRequirement(Pgjdbc connection, Enter enter) {
    this.connection = connection;
    this.enter = enter;
  }

  /** Runs a call that sends this text to the server. */
  <T> T execute(StatementText text, boolean isBatch, SqlCall<T> call) throws SQLException {
    Kind kind = text.kind();
    // `rollback to a; commit` would commit a failed transaction, in which no check can run.
    if (kind == Kind.SPANNING || text.commits() && text.rollsBack()) {
      throw refusal("cannot run a script that may begin or end transactions");
    }
    if (kind == Kind.COMMIT) {
      check();
    }
    if (kind == Kind.COMMIT || kind == Kind.CONTROL) {
      return call.run();
    }
    boolean hasOwnTransaction = beginStatement();
    T result;
    try {
      boolean isPlain = hasOwnTransaction && !isBatch && kind == Kind.OTHER;
      result = isPlain ? connection.withRetryOfOutdatedPlan(call) : call.run();
    } catch (SQLException | RuntimeException | Error e) {
      if (!hasOwnTransaction) {
        // The driver also throws after a write, as for executeQuery("delete").
        endStatement(false);
        throw e;
      }
      connection.rollBack(e);
      if (e instanceof SQLException error && Errors.needsOwnTransactions(error)) {
        throw refusal(Errors.message(error));
      }
      if (e instanceof BatchUpdateException batch) {
        throw Pgjdbc.withoutSuccesses(batch);
      }
      throw e;
    }
    endStatement(hasOwnTransaction);
    return result;
  }

  /** Returns whether it has begun a transaction. Pass that to {@link #endStatement}. */
  boolean beginStatement() throws SQLException {
    hasRunStatement = true;
    boolean isAutocommit = connection.isAutocommit();
    if (isAutocommit) {
      connection.begin();
    }
    return isAutocommit;
  }

  void endStatement(boolean hasOwnTransaction) throws SQLException {
    if (hasOwnTransaction) {
      sendCheck(REQUIRE_FENCE + "; commit");
      connection.commit(); // Ends the transaction of a failed COPY, which needs no check.
    } else if (connection.isInTransaction() && mayCommitUnseen()) {
      check();
    }
  }

  /** Rolls the open transaction back, and throws, if it has written without a token. */
  void check() throws SQLException {
    sendCheck(REQUIRE_FENCE);
  }

  /** A pool or a transaction manager may commit what the program leaves open. */
  void checkBeforeClose() throws SQLException {
    if (!hasRunStatement || !connection.isInTransaction()) {
      return;
    }
    boolean mayCommitUnseen = mayCommitUnseen();
    try {
      check();
    } catch (SQLException | NoLeaseException e) {
      if (mayCommitUnseen) {
        connection.driver().close(); // Callers ignore errors of `close`, so the commit has to fail.
      }
      throw e;
    }
  }

  /** Code below the guard has turned autocommit off. JTA does that, and also commits there. */
  private boolean mayCommitUnseen() throws SQLException {
    return !enter.seesTransactions() && !connection.driver().getAutoCommit();
  }

  private void sendCheck(String sql) throws SQLException {
    if (!connection.isInTransaction()) {
      return;
    }
    try {
      connection.driver().execSQLUpdate(sql);
    } catch (SQLException e) {
      connection.rollBack(e);
      if (Errors.hasState(e, NO_FENCE)) {
        throw refusal("a transaction has written or locked rows, and was rolled back");
      }
      throw e;
    }
  }

  /** Also logs the exception, which may end in a future that the program never reads. */
  private static NoLeaseException refusal(String cause) {
    var error = new NoLeaseException(cause);
    Errors.LOG.log(System.Logger.Level.WARNING, error.getMessage(), error);
    return error;
  }
}
