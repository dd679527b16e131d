package fencegate;

import static fencegate.Fixtures.*;
import static org.junit.jupiter.api.Assertions.*;

import com.zaxxer.hikari.HikariDataSource;
import java.io.StringReader;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Savepoint;
import java.sql.Statement;
import java.util.List;
import java.util.concurrent.ExecutionException;
import javax.sql.DataSource;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.postgresql.PGConnection;
import org.postgresql.jdbc.PgConnection;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DataSourceTransactionManager;
import org.springframework.jdbc.datasource.LazyConnectionDataSourceProxy;
import org.springframework.transaction.support.TransactionTemplate;

/** Losses in the middle of a transaction or a statement, and transactions that outlast a lease. */
@SuppressWarnings("try") // A lease guards its block without being named in it.
class GuardTest {
  private final HikariDataSource pool = pool(URL, 2);
  private final DataSource source = LOCKS.guard(pool);
  private final String fence = name();
  private String table;
  private Connection connection;

  @BeforeEach
  void connect() throws Exception {
    table = invoices();
    connection = source.getConnection();
  }

  @AfterEach
  void disconnect() throws Exception {
    connection.close();
    pool.close();
    assertEquals(List.of(), Context.replace(List.of()));
  }

  @Test
  void successorDisconnectsAnOpenTransaction() throws Exception {
    try (var lease = LOCKS.lock(fence)) {
      connection.setAutoCommit(false);
      pay(connection, table, 1);
      steal(fence);
      assertThrows(LeaseLostException.class, connection::commit);
    }
    assertEquals(List.of(), paid(table));
  }

  @Test
  void springReportsTheLossAndNotItsRollback() throws Exception {
    var transaction = new TransactionTemplate(new DataSourceTransactionManager(source));
    var jdbc = new JdbcTemplate(source);
    try (var lease = LOCKS.lock(fence)) {
      assertThrows(
          LeaseLostException.class,
          () ->
              transaction.executeWithoutResult(
                  status -> {
                    jdbc.update("update " + table + " set paid = true");
                    assertDoesNotThrow(() -> steal(fence));
                    jdbc.update("update " + table + " set paid = true");
                  }));
    }
    assertEquals(List.of(), paid(table));
  }

  @ParameterizedTest
  @ValueSource(
      strings = {"commit and chain", "rollback and chain", "rollback to a", "commit; begin"})
  void entersAgainAfter(String command) throws Exception {
    connection.setAutoCommit(false);
    execute(connection, "savepoint a");
    try (var lease = LOCKS.lock(fence)) {
      execute(connection, "select 1");
      execute(connection, command);
      steal(fence);
      assertThrows(
          LeaseLostException.class,
          () -> {
            pay(connection, table, 1);
            connection.commit();
          });
      connection.rollback();
    }
    assertEquals(List.of(), paid(table));
  }

  @Test
  void entersAgainAfterARollbackToAnOlderSavepoint() throws Exception {
    connection.setAutoCommit(false);
    pay(connection, table, 1);
    Savepoint savepoint = connection.setSavepoint();
    try (var lease = LOCKS.lock(fence)) {
      execute(connection, "select 1");
      connection.rollback(savepoint);
      steal(fence);
      assertThrows(LeaseLostException.class, connection::commit);
    }
    assertEquals(List.of(), paid(table));
  }

  @Test
  void commitRepeatsARefusalThatWasSwallowed() throws Exception {
    try (var lease = LOCKS.lock(fence)) {
      steal(fence);
      connection.setAutoCommit(false);
      assertThrows(LeaseLostException.class, () -> pay(connection, table, 1));
      assertThrows(LeaseLostException.class, connection::commit);
    }
  }

  @Test
  void largeObjectIsRefusedAtTheCommit() throws Exception {
    long id;
    try (var lease = LOCKS.lock(fence)) {
      steal(fence);
      connection.setAutoCommit(false);
      id = connection.unwrap(PGConnection.class).getLargeObjectAPI().createLO();
      assertThrows(LeaseLostException.class, connection::commit);
    }
    assertNull(sql("select 1 from pg_largeobject_metadata where oid = %d", id));
  }

  @ParameterizedTest
  @ValueSource(
      strings = {
        "do $$ begin commit; perform pg_advisory_xact_lock(7); %s; end $$",
        "commit; select pg_advisory_xact_lock(7); %s",
        "select pg_advisory_xact_lock(7); %s"
      })
  void successorEndsAStatementThatIsRunning(String script) throws Exception {
    sql("select pg_advisory_lock(7)");
    try (var lease = LOCKS.lock(fence)) {
      var write =
          inThread(
              lease.wrap(
                  () -> {
                    execute(connection, script.formatted("update " + table + " set paid = true"));
                    return null;
                  }));
      eventually(() -> sql("select 1 from pg_locks where objid = 7 and not granted") != null);
      steal(fence);
      sql("select pg_advisory_unlock(7)");
      assertNotNull(lossIn(assertThrows(ExecutionException.class, write::get)));
    }
    assertEquals(List.of(), paid(table));
  }

  @Test
  void releaseWaitsForTheTransactionThatBeganEarlier() throws Exception {
    connection.setAutoCommit(false);
    LOCKS.lock(fence).close();
    assertTrue(isHeld(fence));
    assertThrows(IllegalStateException.class, () -> LOCKS.lock(fence));
    pay(connection, table, 1);
    connection.commit();
    assertFalse(isHeld(fence));
    assertEquals(List.of(1), paid(table));
  }

  @Test
  void flushAfterTheBlockIsRefused() throws Exception {
    connection.setAutoCommit(false);
    LOCKS.lock(fence).close();
    steal(fence);
    assertThrows(LeaseLostException.class, () -> pay(connection, table, 1));
  }

  @Test
  void transactionOfSpringKeepsTheLeaseBeforeItHasAConnection() throws Exception {
    var lazy = new LazyConnectionDataSourceProxy(source);
    assertThrows(
        LeaseLostException.class,
        () ->
            new TransactionTemplate(new DataSourceTransactionManager(lazy))
                .executeWithoutResult(
                    status -> {
                      LOCKS.tryLock(fence).orElseThrow().close();
                      assertDoesNotThrow(() -> steal(fence));
                      new JdbcTemplate(lazy).update("update " + table + " set paid = true");
                    }));
    assertEquals(List.of(), paid(table));
  }

  @Test
  void connectionBetweenTransactionsDoesNotKeepTheLock() throws Exception {
    connection.setAutoCommit(false);
    connection.commit();
    LOCKS.lock(fence).close();
    assertFalse(isHeld(fence));
  }

  @Test
  void refusedBatchIsNotSentWithTheNextOne() throws Exception {
    Statement batch = connection.createStatement();
    try (var lease = LOCKS.lock(fence)) {
      steal(fence);
      batch.addBatch("update " + table + " set paid = true");
      assertThrows(LeaseLostException.class, batch::executeBatch);
    }
    batch.executeBatch();
    assertEquals(List.of(), paid(table));
  }

  @Test
  void failuresLeaveNoTransactionOpen() throws Exception {
    try (var lease = LOCKS.lock(fence)) {
      assertThrows(SQLException.class, () -> execute(connection, "select 1 / 0"));
      var copy = connection.unwrap(PGConnection.class).getCopyAPI();
      String in = "copy " + table + " from stdin";
      assertThrows(SQLException.class, () -> copy.copyIn(in, new StringReader("x\ty\n")));
      assertThrows(SQLException.class, () -> copy.copyIn("copy nothing from stdin"));
      copy.copyIn(in).cancelCopy();
      execute(connection, "create index concurrently on " + table + " (paid)");
      pay(connection, table, 1);
      assertEquals(List.of(1), paid(table));
    }
    assertFalse(isHeld(fence));
  }

  @Test
  void classOfTheDriverIsRefusedUnderALock() throws Exception {
    assertNotNull(connection.unwrap(PgConnection.class));
    try (var lease = LOCKS.lock(fence)) {
      assertThrows(SQLException.class, () -> connection.unwrap(PgConnection.class));
    }
  }

  @Test
  void leaseGuardsOnlyTheSourcesOfItsClient() throws Exception {
    try (var other = new Fencegate(URL);
        var lease = other.adopt(fence, "1-" + "0".repeat(32))) {
      pay(connection, table, 1);
    }
    assertEquals(List.of(1), paid(table));
  }

  @Test
  void lockInAnotherDatabaseDoesNotStandInForALeaseThatHasEnded() throws Exception {
    var lease = LOCKS.lock(fence);
    var task =
        lease.wrap(
            () -> {
              try (var other = new Fencegate(URL);
                  var own = other.lock(name())) {
                return assertThrows(LeaseLostException.class, () -> pay(connection, table, 1));
              }
            });
    lease.close();
    task.call();
    assertEquals(List.of(), paid(table));
  }

  @Test
  void taskThatOutlivesItsLeaseWritesUnderALockOfItsOwn() throws Exception {
    var lease = LOCKS.lock(fence);
    var task =
        lease.wrap(
            () -> {
              try (var own = LOCKS.lock(fence)) {
                pay(connection, table, 1);
              }
              return assertThrows(LeaseLostException.class, () -> pay(connection, table, 2));
            });
    lease.close();
    assertTrue(inThread(task).get().getMessage().contains("unguarded"));
    assertEquals(List.of(1), paid(table));
  }
}
