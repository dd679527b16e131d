package fencegate;

import static org.postgresql.core.TransactionState.IDLE;

import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import org.postgresql.core.BaseConnection;
import org.postgresql.core.TransactionState;

/** What the {@link Guard} needs of pgjdbc: the state of a connection, and statements of its own. */
final class Pgjdbc {
  private final Connection connection;
  private BaseConnection driver;

  /** Takes the pool's connection. It does not use it yet, because it may be opened on demand. */
  Pgjdbc(Connection connection) {
    this.connection = connection;
  }

  BaseConnection driver() throws SQLException {
    if (driver == null) {
      driver = connection.unwrap(BaseConnection.class);
    }
    return driver;
  }

  TransactionState state() throws SQLException {
    return driver().getTransactionState();
  }

  boolean isClosed() throws SQLException {
    return connection.isClosed() || driver().isClosed();
  }

  /** The mode that the program sees. */
  boolean getAutoCommit() throws SQLException {
    return connection.getAutoCommit();
  }

  /** Whether the next statement would commit by itself. */
  boolean isAutocommit() throws SQLException {
    return state() == IDLE && !isClosed() && driver().getAutoCommit();
  }

  boolean isBehindPooler() throws SQLException {
    return withoutBegin(() -> Pooler.isInFrontOf(driver()));
  }

  /** Calls a function of the token. It uses the pool's connection, so the pool sees failures. */
  boolean query(String sql, Token token) throws SQLException {
    try (PreparedStatement statement = connection.prepareStatement(sql)) {
      statement.setString(1, token.fence());
      statement.setString(2, token.text());
      if (!statement.execute()) {
        statement.getMoreResults();
      }
      ResultSet row = statement.getResultSet();
      return row.next() && row.getBoolean(1);
    }
  }

  /** Returns the id of the open transaction, or null if it has written nothing. */
  String transactionId() throws SQLException {
    try (var statement = connection.prepareStatement("select pg_current_xact_id_if_assigned()");
        ResultSet row = statement.executeQuery()) {
      return row.next() ? row.getString(1) : null;
    }
  }

  /** Keeps the driver from beginning a transaction for the call. */
  <T> T withoutBegin(SqlCall<T> call) throws SQLException {
    if (state() != IDLE || driver().getAutoCommit()) {
      return call.run();
    }
    driver().setAutoCommit(true);
    try {
      return call.run();
    } finally {
      if (!isClosed()) {
        driver().setAutoCommit(false);
      }
    }
  }

  /** Commits the open transaction, if there is one. Postgres rolls a failed one back. */
  void commit() throws SQLException {
    if (state() != IDLE) {
      driver().execSQLUpdate("commit");
    }
  }

  /** Rolls back. If that fails, it closes the connection, which has the same effect. */
  void rollBack(Throwable cause) throws SQLException {
    try {
      if (!isClosed() && state() != IDLE) {
        driver().execSQLUpdate("rollback");
      }
    } catch (SQLException e) {
      cause.addSuppressed(e);
      driver().close();
    }
  }
}
