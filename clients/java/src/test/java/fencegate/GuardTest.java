package fencegate;

import static fencegate.Fixtures.*;
import static org.junit.jupiter.api.Assertions.*;

import com.zaxxer.hikari.HikariDataSource;
import java.io.StringReader;
import java.sql.BatchUpdateException;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Savepoint;
import java.sql.Statement;
import java.time.Duration;
import java.util.Arrays;
import java.util.List;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.stream.IntStream;
import javax.sql.DataSource;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.postgresql.PGConnection;
import org.postgresql.PGStatement;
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
    assertEquals(List.of(), Context.replace(Context.EMPTY).leases());
  }

  @Test
  void springReportsTheLossAndNotItsRollback() throws Exception {
    var transaction = new TransactionTemplate(new DataSourceTransactionManager(source));
    var jdbc = new JdbcTemplate(source);
    try (var lease = LOCKS.lock(fence)) {
      assertThrows(
          LeaseLostException.class,
          () ->
              transaction.executeWithoutResult(status -> {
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
  void largeObjectsOfALostLockStay() throws Exception {
    long id = (Long) sql("select lo_from_bytea(0, 'a')::bigint");
    var objects = connection.unwrap(PGConnection.class).getLargeObjectAPI();
    try (var lease = LOCKS.lock(fence)) {
      steal(fence);
      assertThrows(LeaseLostException.class, () -> objects.unlink(id));
      assertThrows(
          LeaseLostException.class, () -> execute(connection, "select lo_put(" + id + ", 0, 'b')"));
    }
    connection.setAutoCommit(false);
    var committing = objects.open(id, true);
    committing.write(new byte[] {'b'});
    try (var lease = LOCKS.lock(name())) {
      steal(lease.name());
      assertThrows(LeaseLostException.class, committing::close);
      connection.rollback();
    }
    var row = connection.createStatement().executeQuery("select " + id + "::oid");
    row.next();
    try (var lease = LOCKS.lock(name())) {
      steal(lease.name());
      assertThrows(LeaseLostException.class, () -> row.getBlob(1).setBytes(1, new byte[] {'b'}));
      connection.rollback();
    }
    assertEquals("a", sql("select convert_from(lo_get(%d), 'UTF8')", id));
  }

  /** The guard may ask before the successor has replaced the token. Then only the release tells. */
  private static void assertEndedBySuccessor(Future<?> write, Lease lease) {
    var error = assertThrows(ExecutionException.class, write::get);
    assertTrue(lossIn(error) != null || Errors.hasState(error, "57P01", "08"), error.toString());
    assertFalse(lease.release());
    assertTrue(lease.isLost());
  }

  @Test
  void successorEndsABatchThatHasCommittedItsFirstPart() throws Exception {
    sql("select pg_advisory_lock(7)");
    try (var lease = LOCKS.lock(fence)) {
      Statement batch = connection.createStatement();
      for (int i = 0; i < 600; i++) {
        batch.addBatch("update " + table + " set paid = true where id = 1");
      }
      batch.addBatch("do $$ begin perform pg_advisory_xact_lock(7); end $$");
      batch.addBatch("update " + table + " set paid = true where id = 2");
      var write = inThread(lease.wrap(batch::executeBatch));
      eventually(() -> sql("select 1 from pg_locks where objid = 7 and not granted") != null);
      steal(fence);
      sql("select pg_advisory_unlock(7)");
      assertEndedBySuccessor(write, lease);
    }
    assertEquals(List.of(1), paid(table));
  }

  @Test
  void failedBatchBehindAPoolerReportsNoRowAsWritten() throws Exception {
    try (var pooled = pool(jdbcUrl("PGBOUNCER_URL") + "&prepareThreshold=0", 1);
        var lease = LOCKS.lock(fence);
        var guarded = LOCKS.guard(pooled).getConnection();
        var insert = guarded.prepareStatement("insert into " + table + " values (?, true)")) {
      for (int id = 1000; id > 0; id--) {
        insert.setInt(1, id);
        insert.addBatch();
      }
      var error = assertThrows(BatchUpdateException.class, insert::executeBatch);
      assertTrue(
          Arrays.stream(error.getUpdateCounts()).allMatch(n -> n == Statement.EXECUTE_FAILED));
      assertEquals("23505", error.getNextException().getSQLState());
    }
    assertEquals(List.of(), paid(table));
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
              lease.wrap(() -> {
                execute(connection, script.formatted("update " + table + " set paid = true"));
                return null;
              }));
      eventually(() -> sql("select 1 from pg_locks where objid = 7 and not granted") != null);
      steal(fence);
      sql("select pg_advisory_unlock(7)");
      assertEndedBySuccessor(write, lease);
    }
    assertEquals(List.of(), paid(table));
  }

  @Test
  void releaseWaitsForTheTransactionThatBeganEarlier() throws Exception {
    connection.setAutoCommit(false);
    LOCKS.lock(fence).close();
    assertTrue(isHeld(fence));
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
                .executeWithoutResult(status -> {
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

  @ParameterizedTest
  @ValueSource(booleans = {true, false})
  void timeoutAndCancelEndAScriptThatWaitsForATable(boolean hasTimeout) throws Exception {
    try (var lease = LOCKS.lock(fence);
        Connection blocker = pool.getConnection()) {
      blocker.setAutoCommit(false);
      execute(blocker, "lock " + table);
      connection.setAutoCommit(false);
      Statement script = connection.createStatement();
      script.setQueryTimeout(hasTimeout ? 1 : 0);
      var write =
          inThread(lease.wrap(() -> script.execute("lock %s; delete from %1$s".formatted(table))));
      if (!hasTimeout) {
        eventually(() ->
            sql("select 1 from pg_locks where relation = '%s'::regclass and not granted", table)
                != null);
        script.cancel();
      }
      assertTrue(Errors.hasState(assertThrows(ExecutionException.class, write::get), "57014"));
      connection.rollback();
    }
  }

  @Test
  void roleThatIsSetAfterEnterNeedsNoGrantForALateCommit() throws Exception {
    sql("create role %s; grant all on %s to %1$s", fence, table);
    try (var lease = LOCKS.lock(fence)) {
      connection.setAutoCommit(false);
      execute(connection, "set local role %s; update %s set paid = id = 1".formatted(fence, table));
      eventually(Deadline.after(Duration.ofMillis(500))::hasPassed);
      connection.commit();
    }
    assertEquals(List.of(1), paid(table));
  }

  @Test
  void poolKeepsItsConnectionAfterANewColumn() throws Exception {
    try (var lease = LOCKS.lock(fence);
        var query = connection.prepareStatement("select * from " + table)) {
      query.unwrap(PGStatement.class).setPrepareThreshold(1);
      query.execute();
      sql("alter table %s add added int", table);
      assertEquals(3, query.executeQuery().getMetaData().getColumnCount());
    }
  }

  @Test
  void snapshotThatIsOlderThanTheLeaseDoesNotEndTheLease() throws Exception {
    connection.setAutoCommit(false);
    execute(connection, "set transaction isolation level repeatable read read only; select 1");
    try (var lease = LOCKS.lock(fence)) {
      assertThrows(LeaseLostException.class, () -> execute(connection, "select 1"));
      assertFalse(lease.isLost());
      connection.rollback();
      pay(connection, table, 2);
      connection.commit();
    }
    assertEquals(List.of(2), paid(table));
  }

  @Test
  void sessionOfAScriptOutlastsTheRelease() throws Exception {
    try (var lease = LOCKS.lock(fence)) {
      execute(connection, "begin read only; select 1");
      execute(connection, "commit");
      execute(connection, "discard all");
    }
    pay(connection, table, 1);
  }

  @ParameterizedTest
  @ValueSource(strings = {"prepared", "script", "copy"})
  void autocommitGoesOnAfterTheSessionHasLostItsPreparedStatements(String way) throws Exception {
    String insert = "insert into %s select max(id) + 1, true from %1$s".formatted(table);
    try (var lease = LOCKS.lock(fence);
        var prepared = connection.prepareStatement(insert)) {
      for (int id = 10; id < 30; id++) {
        if (id == 20) {
          losePreparedStatements();
        }
        switch (way) {
          case "prepared" -> prepared.execute();
          case "script" -> execute(connection, "select 1;" + insert);
          default ->
              connection
                  .unwrap(PGConnection.class)
                  .getCopyAPI()
                  .copyIn("copy " + table + " from stdin", new StringReader(id + "\tt\n"));
        }
      }
    }
    assertEquals(IntStream.range(10, 30).boxed().toList(), paid(table));
  }

  @Test
  void staleWriteIsRefusedAfterTheSessionHasLostItsPreparedStatements() throws Exception {
    try (var lease = LOCKS.lock(fence, LockOptions.defaults().withTtl(Duration.ofHours(1)))) {
      for (int i = 0; i < 10; i++) {
        pay(connection, table, 1); // From the fifth time on, the server keeps the guard's query.
      }
      losePreparedStatements();
      steal(fence);
      assertThrows(LeaseLostException.class, () -> pay(connection, table, 2));
    }
    assertEquals(List.of(1), paid(table));
  }

  /** The driver would notice a plain {@code deallocate all}. */
  private void losePreparedStatements() throws SQLException {
    execute(
        connection, "create function pg_temp.f() returns void language sql as 'deallocate all'");
    execute(connection, "select pg_temp.f()");
  }

  @Test
  void classOfTheDriverIsRefusedUnderALock() throws Exception {
    assertNotNull(connection.unwrap(PgConnection.class));
    try (var lease = LOCKS.lock(fence)) {
      assertThrows(SQLException.class, () -> connection.unwrap(PgConnection.class));
    }
  }

  @Test
  void lockInAnotherDatabaseDoesNotStandInForALeaseThatHasEnded() throws Exception {
    sql("create database %s", fence);
    var lease = LOCKS.lock(fence);
    var task =
        lease.wrap(() -> {
          try (var other = new Fencegate(URL.replace("/postgres?", "/" + fence + "?"));
              var own = other.adopt(fence, "1-" + "0".repeat(32))) {
            return assertThrows(LeaseLostException.class, () -> pay(connection, table, 1));
          }
        });
    lease.close();
    task.call();
    assertEquals(List.of(), paid(table));
  }

  @Test
  void checkIsNotReportedAsAWrite() throws Exception {
    try (var checked = LOCKS.adopt(fence, "1-" + "0".repeat(32))) {
      assertThrows(LeaseLostException.class, checked::check);
    }
    try (var writer = LOCKS.adopt(fence, "2-" + "0".repeat(32))) {
      assertThrows(LeaseLostException.class, () -> pay(connection, table, 1));
    }
    String first = "select min(presented) from fencegate.rejections where fence = '%s'";
    Fixtures.eventually(() -> sql(first, fence) != null);
    assertEquals(2L, sql(first, fence));
  }

  @Test
  void taskThatOutlivesItsLeaseWritesUnderALockOfItsOwn() throws Exception {
    var lease = LOCKS.lock(fence);
    var task =
        lease.wrap(() -> {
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
