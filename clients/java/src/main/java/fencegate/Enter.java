package fencegate;

import static org.postgresql.core.TransactionState.IDLE;

import java.sql.SQLException;
import java.util.ArrayList;
import java.util.Collection;
import java.util.HashSet;
import java.util.List;
import java.util.Set;

/**
 * Presents tokens on one connection, for a transaction or for the session, and remembers which ones
 * it has presented. A refusal is thrown as {@link LeaseLostException}.
 */
final class Enter {
  /** It raises no error, which would abort the transaction: after a restart, a renewal helps. */
  private static final String TRY_ENTER = "select fencegate.try_enter(?, ?)";

  private static final String ENTER_SESSION = "select fencegate.enter_session(?, ?)";
  private static final String LEAVE_SESSION = "select fencegate.leave_session(?, ?)";

  private final Pgjdbc connection;

  /** The tokens that the open transaction has presented for certain. */
  private final Set<Token> inTransaction = new HashSet<>();

  private final List<Token> inSession = new ArrayList<>();

  /**
   * Whether the guard sees where this connection's transactions end. XA ends one and begins the
   * next one behind its back, so there each statement presents the tokens again.
   */
  private boolean seesTransactions;

  Enter(Pgjdbc connection) {
    this.connection = connection;
  }

  /** Notes that the program controls transactions through the guarded connection. */
  void noteTransactionControl() {
    seesTransactions = true;
  }

  boolean seesTransactions() {
    return seesTransactions;
  }

  /** Has the next call present all tokens again. */
  void forgetTransaction() {
    inTransaction.clear();
  }

  /** Enters the fences until the end of the transaction, which the driver begins if it has to. */
  void transaction(Collection<Grant> grants) throws SQLException {
    transaction(grants, "");
  }

  /** Begins a transaction as text, so the program still sees its connection in autocommit. */
  void newTransaction(Collection<Grant> grants) throws SQLException {
    try {
      transaction(grants, "begin;");
    } catch (SQLException | RuntimeException e) {
      connection.rollBack(e);
      throw e;
    }
  }

  /** The prefix shares the round trip of the first token. */
  private void transaction(Collection<Grant> grants, String prefix) throws SQLException {
    boolean isNew = connection.state() == IDLE;
    if (isNew) {
      inTransaction.clear();
    }
    for (Grant grant : grants) {
      if (!inTransaction.contains(grant.token)) {
        if (!connection.query(
            (connection.state() == IDLE ? prefix : "") + TRY_ENTER, grant.token)) {
          grant.renewAfterRestart();
          demand(LeaseService.ENTER, grant);
        }
        if (isNew || seesTransactions) {
          inTransaction.add(grant.token);
        }
      }
    }
  }

  /** Enters the fences until {@link #leaveSession}. Returns false behind a pooler. */
  boolean session(Collection<Grant> grants) throws SQLException {
    if (connection.isBehindPooler()) {
      return false;
    }
    for (Grant grant : grants) {
      if (!inSession.contains(grant.token)) {
        connection.withoutBegin(() -> enterSession(grant));
        inSession.add(grant.token);
      }
    }
    return true;
  }

  private boolean enterSession(Grant grant) throws SQLException {
    if (connection.state() == IDLE) {
      // No transaction is open that a refusal could abort.
      try {
        return connection.query(ENTER_SESSION, grant.token);
      } catch (SQLException e) {
        if (!RefusalReason.isRefusal(e)) {
          throw e;
        }
      }
    }
    if (!connection.query(TRY_ENTER, grant.token)) {
      grant.renewAfterRestart();
    }
    return demand(ENTER_SESSION, grant);
  }

  boolean isInSession() {
    return !inSession.isEmpty();
  }

  void leaveSession() throws SQLException {
    try {
      for (Token token : inSession) {
        connection.withoutBegin(() -> connection.query(LEAVE_SESSION, token));
      }
    } catch (SQLException e) {
      // The connection's next user must not inherit a token.
      connection.driver().close();
    } finally {
      inSession.clear();
      inTransaction.clear();
    }
  }

  private boolean demand(String sql, Grant grant) throws SQLException {
    try {
      return connection.query(sql, grant.token);
    } catch (SQLException e) {
      if (RefusalReason.isRefusal(e)) {
        throw grant.refusal(e);
      }
      throw e;
    }
  }
}
