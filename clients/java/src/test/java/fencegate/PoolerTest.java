package fencegate;

import static fencegate.Fixtures.*;
import static org.junit.jupiter.api.Assertions.*;

import com.zaxxer.hikari.HikariDataSource;
import java.sql.Connection;
import java.sql.Statement;
import java.util.List;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

/** Statements near those that go on after a commit, which no session can guard behind a pooler. */
class PoolerTest {
  private final HikariDataSource pool = pool(jdbcUrl("PGBOUNCER_URL") + "&prepareThreshold=0", 1);
  private Connection connection;
  private Lease lease;

  /** The name of the table, the procedure and the fence. */
  private String name;

  @BeforeEach
  void lock() throws Exception {
    name = invoices();
    sql(
        """
        create procedure %s(token text) language plpgsql as $$ begin
          for n in 1..2 loop
            perform fencegate.enter('%1$s', token) where token <> '';
            update %1$s set paid = true where id = n;
            commit;
          end loop;
        end $$\
        """,
        name);
    connection = LOCKS.guard(pool).getConnection();
    lease = LOCKS.lock(name);
  }

  @AfterEach
  void release() throws Exception {
    connection.close();
    lease.close();
    pool.close();
  }

  private void call(String token) throws Exception {
    try (var call = connection.prepareStatement("call %s(?)".formatted(name))) {
      call.setString(1, token);
      call.execute();
    }
  }

  @Test
  void procedureThatCommitsNeedsTheToken() throws Exception {
    var error = assertThrows(FencegateException.class, () -> call(""));
    assertTrue(error.getMessage().contains("pass it the token"), error.getMessage());
    assertEquals(List.of(), paid(name));
    call(lease.token());
    assertEquals(List.of(1, 2), paid(name));
  }

  @Test
  void tokenMayBeInTheText() throws Exception {
    execute(connection, "call %s('%s')".formatted(name, lease.token()));
    assertEquals(List.of(1, 2), paid(name));
  }

  @Test
  void procedureRunsInUnguardedCode() throws Exception {
    Fencegate.unguarded(() -> assertDoesNotThrow(() -> call("")));
    assertEquals(List.of(1, 2), paid(name));
  }

  @Test
  void batchThatGoesOnAfterACommitIsRejected() throws Exception {
    try (Statement batch = connection.createStatement()) {
      batch.addBatch("commit");
      batch.addBatch("update %s set paid = true".formatted(name));
      assertThrows(FencegateException.class, batch::executeBatch);
    }
    assertEquals(List.of(), paid(name));
  }

  @ParameterizedTest
  @ValueSource(
      strings = {
        "begin; %s; commit; analyze @",
        "begin; savepoint a; select 1; rollback to a; %s; commit",
        "begin; savepoint a; select 1; rollback transaction to savepoint a; %s; commit",
        "begin; select '\\'; %s; commit",
        "do $$ begin %s; end $$"
      })
  void scriptWithOneTransactionRuns(String script) throws Exception {
    execute(connection, script.formatted("update @ set paid = id = 1").replace("@", name));
    assertEquals(List.of(1), paid(name));
  }
}
