package fencegate;

import static fencegate.Fixtures.*;
import static org.junit.jupiter.api.Assertions.*;

import com.zaxxer.hikari.HikariDataSource;
import java.io.StringReader;
import java.io.StringWriter;
import java.sql.Connection;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.List;
import java.util.logging.Logger;
import java.util.logging.SimpleFormatter;
import javax.sql.DataSource;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.postgresql.PGConnection;
import org.postgresql.jdbc.PgConnection;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.TransactionAwareDataSourceProxy;
import org.springframework.jdbc.support.JdbcTransactionManager;
import org.springframework.transaction.support.TransactionTemplate;

/** The ways to commit, and what still works. {@link WaysToWriteTest} has the ways to write. */
@SuppressWarnings("try") // A lease guards its block without being named in it.
class RequireLeaseTest {
  private final HikariDataSource pool = pool(URL, 1);
  private final DataSource source = STRICT_LOCKS.guard(pool);
  private String table;

  @BeforeEach
  void createTable() throws Exception {
    table = invoices();
  }

  @AfterEach
  void disconnect() {
    pool.close();
  }

  private static void commit(Connection connection, String way) throws SQLException {
    switch (way) {
      case "commit()" -> connection.commit();
      case "setAutoCommit(true)" -> connection.setAutoCommit(true);
      case "a batch" -> {
        Statement batch = connection.createStatement();
        batch.addBatch("commit");
        batch.executeBatch();
      }
      default -> execute(connection, way);
    }
  }

  @ParameterizedTest
  @ValueSource(
      strings = {
        "commit()",
        "setAutoCommit(true)",
        "a batch",
        "commit",
        "/* */ END work",
        "commit and chain",
        "commit; begin",
        "prepare transaction 'unfenced'"
      })
  void refusedCommitIsLoggedAndLeavesTheConnectionUsable(String way) throws Exception {
    try (Connection connection = source.getConnection()) {
      connection.setAutoCommit(false);
      pay(connection, table, 1);
      assertNoLease(() -> commit(connection, way));
      try (var lease = STRICT_LOCKS.lock(table)) {
        pay(connection, table, 2);
        connection.commit();
      }
    }
    assertEquals(List.of(2), paid(table));
  }

  @Test
  void scriptCannotCommitAFailedTransaction() throws Exception {
    try (Connection connection = source.getConnection()) {
      connection.setAutoCommit(false);
      pay(connection, table, 1);
      assertThrows(SQLException.class, () -> execute(connection, "savepoint a; select 1 / 0"));
      assertNoLease(() -> execute(connection, "rollback to a; commit"));
    }
    assertEquals(List.of(), paid(table));
  }

  @Test
  void writeThatIsLeftOpenDoesNotReachTheNextHolder() throws Exception {
    Connection first = source.getConnection();
    execute(first, "begin");
    pay(first, table, 1);
    assertNoLease(first::close);
    try (var lease = STRICT_LOCKS.lock(table);
        Connection next = source.getConnection()) {
      pay(next, table, 2);
      execute(next, "commit");
    }
    assertEquals(List.of(2), paid(table));
  }

  @Test
  void warningShowsTheWriterAndTheWayOut() {
    var jdbc = new JdbcTemplate(STRICT_LOCKS.guard(pool));
    var logged = new StringBuffer();
    Logger log = Logger.getLogger("fencegate");
    log.setFilter(record -> logged.append(new SimpleFormatter().format(record)).isEmpty());
    try {
      assertThrows(NoLeaseException.class, () -> jdbc.execute("delete from " + table));
    } finally {
      log.setFilter(null);
    }
    for (String part : List.of("warningShowsTheWriter", "remove requireLease()", "stay guarded")) {
      assertTrue(logged.toString().contains(part), logged.toString());
    }
  }

  @Test
  void commitBelowTheGuardFailsAfterAWriteWhileFetching() throws Exception {
    sql(Ways.FIXTURES);
    var transactions = new TransactionTemplate(new JdbcTransactionManager(pool));
    var jdbc = new JdbcTemplate(STRICT_LOCKS.guard(new TransactionAwareDataSourceProxy(pool)));
    jdbc.setFetchSize(1);
    String query = "select case n when 3 then pay(?, 1) end from generate_series(1, 3) n";
    List<String> warnings =
        warningsOf(() ->
            assertThrows(
                RuntimeException.class,
                () -> transactions.execute(status -> jdbc.queryForList(query, table))));
    assertTrue(warnings.toString().contains("has no lease"), warnings.toString());
    assertEquals(List.of(), paid(table));
  }

  @ParameterizedTest
  @ValueSource(booleans = {true, false})
  void readsAndTheirErrorsAreUnchanged(boolean isAutocommit) throws Exception {
    pool.setAutoCommit(isAutocommit);
    try (Connection connection = source.getConnection()) {
      execute(connection, "set transaction isolation level serializable");
      Statement query = connection.createStatement();
      query.setFetchSize(2);
      int sum = 0;
      for (ResultSet rows = query.executeQuery("table " + table); rows.next(); ) {
        sum += rows.getInt(1);
      }
      assertEquals(45, sum);
      var copy = connection.unwrap(PGConnection.class).getCopyAPI();
      assertEquals(9, copy.copyOut("copy " + table + " to stdout", new StringWriter()));
      connection.setAutoCommit(true);
      var error = assertThrows(SQLException.class, () -> execute(connection, "select 1 / 0"));
      assertEquals("22012", error.getSQLState());
      assertThrows(
          SQLException.class,
          () -> copy.copyIn("copy " + table + " from stdin", new StringReader("bad")));
      execute(connection, "select 1");
    }
  }

  @Test
  void enteringCountsAndSettingTheTokenDoesNot() throws Exception {
    String token = (String) sql("select fencegate.acquire('%s', '10 min')", table);
    try (Connection connection = source.getConnection()) {
      connection.setAutoCommit(false);
      execute(connection, "select fencegate.enter('%s', '%s')".formatted(table, token));
      pay(connection, table, 1);
      connection.commit();
      execute(connection, "set local fencegate.token = '%s'".formatted(token));
      pay(connection, table, 2);
      assertNoLease(connection::commit);
    }
    assertEquals(List.of(1), paid(table));
  }

  @Test
  void lockInsideATransactionCoversItsCommit() throws Exception {
    try (Connection connection = source.getConnection()) {
      connection.setAutoCommit(false);
      pay(connection, table, 1);
      STRICT_LOCKS.lock(table).close();
      connection.commit();
    }
    assertEquals(List.of(1), paid(table));
  }

  @Test
  void rowLocksAndTheDriversClassAreRejected() throws Exception {
    try (Connection connection = source.getConnection()) {
      assertNoLease(() -> execute(connection, "select from " + table + " for update"));
      assertThrows(SQLException.class, () -> connection.unwrap(PgConnection.class));
    }
  }
}
