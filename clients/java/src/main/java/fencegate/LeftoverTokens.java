package fencegate;

import static org.postgresql.core.TransactionState.IDLE;

import java.sql.SQLException;
import java.util.Collections;
import java.util.Set;
import java.util.WeakHashMap;
import org.postgresql.core.BaseConnection;

/**
 * Tracks the sessions that have left their fences in an open transaction. If the pool rolls that
 * back, the setting with the tokens returns, so the connection's next guard has to reset it.
 */
final class LeftoverTokens {
  private static final Set<BaseConnection> SESSIONS =
      Collections.synchronizedSet(Collections.newSetFromMap(new WeakHashMap<>()));

  /** Spares all statements the mutex, in the many programs that never leave tokens. */
  private static volatile boolean isUsed;

  private LeftoverTokens() {}

  static void note(Pgjdbc connection) throws SQLException {
    SESSIONS.add(connection.driver());
    isUsed = true;
  }

  static void reset(Pgjdbc connection) throws SQLException {
    if (isUsed
        && connection.hasDriver()
        && SESSIONS.contains(connection.driver())
        && connection.state() == IDLE) {
      connection.resetTokens();
      SESSIONS.remove(connection.driver());
    }
  }
}
