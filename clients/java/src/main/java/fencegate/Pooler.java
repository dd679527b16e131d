package fencegate;

import java.sql.Connection;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.Collections;
import java.util.Map;
import java.util.WeakHashMap;
import org.postgresql.PGConnection;

/** Detects a pooler such as PgBouncer, behind which each transaction may have another session. */
final class Pooler {
  private static final Map<PGConnection, Boolean> KNOWN =
      Collections.synchronizedMap(new WeakHashMap<>());

  private Pooler() {}

  /** A pooler makes up the process id of its handshake. Each connection is queried once. */
  static boolean isInFrontOf(Connection connection) throws SQLException {
    PGConnection driver = connection.unwrap(PGConnection.class);
    Boolean isPooled = KNOWN.get(driver);
    if (isPooled == null) {
      try (Statement statement = connection.createStatement();
          ResultSet row = statement.executeQuery("select pg_backend_pid()")) {
        isPooled = row.next() && row.getInt(1) != driver.getBackendPID();
      }
      KNOWN.put(driver, isPooled);
    }
    return isPooled;
  }
}
