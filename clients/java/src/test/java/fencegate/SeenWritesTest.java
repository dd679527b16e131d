package fencegate;

import static fencegate.Fixtures.*;
import static fencegate.JobResult.*;
import static org.junit.jupiter.api.Assertions.*;

import java.io.StringReader;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Savepoint;
import java.sql.Statement;
import java.util.List;
import java.util.concurrent.Callable;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.junit.jupiter.params.provider.ValueSource;
import org.postgresql.PGConnection;
import org.springframework.jdbc.datasource.DriverManagerDataSource;

/** A transaction that is gone fails its job only for a write that the guard has seen. */
class SeenWritesTest {
  private static final String DAY = "2026-12-01";

  private final String fence = name();
  private String table;
  private Connection connection;

  @BeforeEach
  void connect() throws SQLException {
    table = invoices();
    connection = LOCKS.guard(new DriverManagerDataSource(URL)).getConnection();
  }

  @AfterEach
  void disconnect() throws SQLException {
    connection.close();
  }

  private void assertOutcome(boolean hasFailed, Job<Exception> job) throws Exception {
    Callable<JobResult> call =
        () ->
            LOCKS.onceFor(
                fence,
                DAY,
                lease -> {
                  connection.setAutoCommit(false);
                  job.run(lease);
                });
    assertEquals(hasFailed, failsUncommitted(call));
    assertEquals(List.of(hasFailed ? "failed" : "released"), historyAfterRelease(fence));
  }

  @ParameterizedTest
  @CsvSource(
      textBlock =
          """
          false, with a as (select 1) select from @ for update
          false, delete from @ where false | delete from @ where false returning id
          false, delete from @ | commit and chain | select 1
          false, savepoint "a" | delete from @ | savepoint "A" | rollback to A
          false, savepoint a | delete from @ | savepoint a | release a | rollback to a
          true,  delete from @ returning id
          true,  with a as (select 1) delete from @
          true,  delete from @ | savepoint a | rollback to savepoint a
          true,  select 1; drop table @
          true,  create function @() returns int begin atomic select 1; end
          """)
  void statementsShowAWrite(boolean hasWritten, String texts) throws Exception {
    assertOutcome(
        hasWritten,
        lease -> {
          for (String text : texts.replace("@", table).split("\\|")) {
            execute(connection, text);
          }
          terminate(connection);
        });
  }

  @ParameterizedTest
  @ValueSource(strings = {"update", "keys", "batch", "copy"})
  void callsShowAWrite(String call) throws Exception {
    String delete = "delete from " + table;
    Statement statement = connection.createStatement();
    assertOutcome(
        true,
        lease -> {
          switch (call) {
            case "update" -> statement.executeUpdate(delete);
            case "keys" -> statement.execute(delete, Statement.RETURN_GENERATED_KEYS);
            case "batch" -> {
              statement.addBatch(delete);
              statement.executeBatch();
            }
            default ->
                connection
                    .unwrap(PGConnection.class)
                    .getCopyAPI()
                    .copyIn("copy " + table + " from stdin", new StringReader("10\tt\n"));
          }
          terminate(connection);
        });
  }

  @ParameterizedTest
  @ValueSource(booleans = {true, false})
  void rollbackToASavepointKeepsOnlyEarlierWrites(boolean keepsWrite) throws Exception {
    assertOutcome(
        keepsWrite,
        lease -> {
          Savepoint before = connection.setSavepoint();
          pay(connection, table, 1);
          Savepoint after = connection.setSavepoint();
          connection.rollback(keepsWrite ? after : before);
          terminate(connection);
        });
  }

  @Test
  void readAtRepeatableReadNeedsNoCommitBeforeItsConnectionIsClosed() throws Exception {
    connection.setTransactionIsolation(Connection.TRANSACTION_REPEATABLE_READ);
    assertOutcome(
        false,
        lease -> {
          execute(connection, "select from " + table);
          connection.close();
        });
  }

  @Test
  void idleReadTimesOutAndFailsNoJob() throws Exception {
    int pid = connection.unwrap(PGConnection.class).getBackendPID();
    assertOutcome(
        false,
        lease -> {
          pay(connection, table, 1);
          connection.commit();
          execute(
              connection, "select set_config('idle_in_transaction_session_timeout', '50', true)");
          eventually(() -> sql("select 1 from pg_stat_activity where pid = %d", pid) == null);
          connection.close();
        });
    assertEquals(List.of(1), paid(table));
  }

  @ParameterizedTest
  @ValueSource(booleans = {true, false})
  void transactionOfTheCallerFailsTheJobOnlyIfItCannotFlush(boolean flushes) throws Exception {
    connection.setAutoCommit(false);
    execute(connection, "select from " + table);
    assertEquals(RAN, LOCKS.onceFor(fence, DAY, lease -> terminate(connection)));
    if (flushes) {
      assertThrows(SQLException.class, () -> pay(connection, table, 1));
    }
    connection.close();
    assertEquals(List.of(flushes ? "failed" : "released"), history(fence));
  }
}
