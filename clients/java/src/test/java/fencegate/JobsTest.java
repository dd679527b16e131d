package fencegate;

import static fencegate.Fixtures.*;
import static org.junit.jupiter.api.Assertions.*;

import com.zaxxer.hikari.HikariDataSource;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Savepoint;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Semaphore;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.IntConsumer;
import javax.sql.DataSource;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DataSourceTransactionManager;
import org.springframework.jdbc.datasource.DriverManagerDataSource;
import org.springframework.jdbc.datasource.LazyConnectionDataSourceProxy;
import org.springframework.transaction.support.TransactionTemplate;

/** What the history says of a job, and when a leader campaigns again. */
class JobsTest {
  private static final Duration PERIOD = Duration.ofHours(1);

  private final HikariDataSource pool = pool(URL, 2);
  private final DataSource source = LOCKS.guard(pool);
  private final String fence = name();

  @AfterEach
  void disconnect() {
    pool.close();
  }

  private void assertOutcome(String outcome) throws Exception {
    assertEquals(List.of(outcome), historyAfterRelease(fence));
  }

  /** The table in clients/behaviour has the case for two fences, and a pool in autocommit. */
  @ParameterizedTest
  @ValueSource(booleans = {true, false})
  void retrySucceedsAfterItsJobHasLeakedAnAbortedConnection(boolean isPoolInAutocommit)
      throws Exception {
    String table = invoices();
    pool.setAutoCommit(isPoolInAutocommit);
    var leaked = new Connection[1];
    Job<SQLException> leaking =
        lease -> {
          leaked[0] = source.getConnection();
          leaked[0].setAutoCommit(false);
          pay(leaked[0], table, 1);
          execute(leaked[0], "select 1/0");
        };
    Job<SQLException> retry =
        lease -> {
          try (Connection connection = source.getConnection()) {
            connection.setAutoCommit(true);
            pay(connection, table, 2);
          }
        };
    assertThrows(SQLException.class, () -> LOCKS.onceFor(fence, "2026-01-01", leaking));
    try (Connection connection = leaked[0]) {
      assertEquals(JobResult.RAN, LOCKS.onceFor(fence, "2026-01-01", retry));
      assertEquals(JobResult.ALREADY_DONE, LOCKS.onceFor(fence, "2026-01-01", retry));
      connection.rollback();
    }
    assertEquals(List.of(2), paid(table));
  }

  @Test
  void callerKeepsItsTransactionAfterAJobHasAbortedIt() throws Exception {
    String table = invoices();
    try (Connection connection = source.getConnection()) {
      connection.setAutoCommit(false);
      Savepoint savepoint = connection.setSavepoint();
      Job<SQLException> failing =
          lease -> {
            pay(connection, table, 1);
            execute(connection, "select 1/0");
          };
      assertThrows(SQLException.class, () -> LOCKS.oncePer(fence, PERIOD, failing));
      connection.rollback(savepoint);
      pay(connection, table, 2);
      connection.commit();
    }
    assertEquals(List.of(2), paid(table));
  }

  /** As with JPA over a lazy connection, which writes the second job's changes at the commit. */
  @Test
  void transactionThatASuccessfulJobHasBegunIsGuardedByTheNextJob() throws Exception {
    String table = invoices();
    try (Connection connection = source.getConnection()) {
      Job<SQLException> first =
          lease -> {
            connection.setAutoCommit(false);
            execute(connection, "select from " + table);
          };
      LOCKS.oncePer(name(), PERIOD, first);
      LOCKS.oncePer(fence, PERIOD, lease -> {});
      steal(fence);
      assertThrows(LeaseLostException.class, () -> pay(connection, table, 1));
    }
    assertEquals(List.of(), paid(table));
  }

  @ParameterizedTest
  @CsvSource({
    "update %s set paid = true, true, released",
    "update %s set paid = true, false, failed",
    "select from %s, false, released"
  })
  void jobThatForgetsToCommitItsWritesHasFailed(String text, boolean commits, String outcome)
      throws Exception {
    String table = invoices();
    Job<SQLException> job =
        lease -> {
          try (Connection connection = source.getConnection()) {
            connection.setAutoCommit(false);
            execute(connection, text.formatted(table));
            if (commits) {
              connection.commit();
            }
          }
        };
    assertEquals(
        outcome.equals("failed"), failsUncommitted(() -> LOCKS.oncePer(fence, PERIOD, job)));
    assertOutcome(outcome);
  }

  @ParameterizedTest
  @CsvSource({"true, released", "false, failed"})
  void jobInsideATransactionEndsAsThatDoes(boolean commits, String outcome) throws Exception {
    String update = "update " + invoices() + " set paid = true";
    new TransactionTemplate(new DataSourceTransactionManager(source))
        .executeWithoutResult(status -> {
          LOCKS.oncePer(fence, PERIOD, lease -> new JdbcTemplate(source).update(update));
          if (!commits) {
            status.setRollbackOnly();
          }
        });
    assertOutcome(outcome);
  }

  @Test
  void jobThatOutlastsMaxHoldWithoutNoticingHasFailed() throws Exception {
    var options = LockOptions.defaults().withMaxHold(Duration.ofMillis(1));
    assertThrows(
        LeaseLostException.class,
        () -> LOCKS.oncePer(fence, PERIOD, options, lease -> Thread.sleep(10)));
    assertOutcome("failed");
  }

  @Test
  void interruptedJobHasFailed() throws Exception {
    LOCKS.oncePer(fence, PERIOD, lease -> Thread.currentThread().interrupt());
    assertTrue(Thread.interrupted());
    assertOutcome("failed");
  }

  @Test
  void leaderWhoseConnectionBreaksCampaignsAgain() throws Exception {
    var terms = new AtomicInteger();
    LOCKS.lead(
        fence,
        lease -> {
          if (terms.incrementAndGet() == 1) {
            new JdbcTemplate(source).execute("select pg_terminate_backend(pg_backend_pid())");
          }
        });
    assertEquals(2, terms.get());
  }

  @Test
  void leaderCampaignsAgainIfOnlyItsReleaseFindsTheLoss() throws Exception {
    var terms = new AtomicInteger();
    LOCKS.lead(
        fence,
        lease -> {
          if (terms.incrementAndGet() == 1) {
            sql("select fencegate.force_release('%s')", fence);
            throw new ArithmeticException();
          }
        });
    assertEquals(2, terms.get());
  }

  @Test
  @Timeout(20)
  void leaderEndsIfTheDriverCannotLogIn() {
    try (var locks = new Fencegate(URL + "&sslmode=require")) {
      assertThrows(FencegateException.class, () -> locks.lead(fence, lease -> {}));
    }
  }

  @Test
  void leaderOutlastsARejectedLoginOfItsPoolOnlyIfThatHasWorked() throws Exception {
    sql("create role %s", fence);
    DataSource own = LOCKS.guard(new DriverManagerDataSource(URL + "&user=" + fence));
    assertThrows(SQLException.class, () -> LOCKS.lead(fence, lease -> own.getConnection()));
    var terms = new AtomicInteger();
    LOCKS.lead(
        fence,
        lease -> {
          sql("alter role %s login", fence);
          if (terms.incrementAndGet() == 1) {
            own.getConnection().close();
            sql("alter role %s nologin", fence);
          }
          own.getConnection().close();
        });
    assertEquals(2, terms.get());
  }

  @Test
  void leaderLeavesAWriteOnItsCallersConnectionToTheCaller() throws Exception {
    String table = invoices();
    try (var connection = LOCKS.guard(pool).getConnection()) {
      LOCKS.lead(
          fence,
          lease -> {
            connection.setAutoCommit(false);
            pay(connection, table, 1);
          });
      connection.commit();
    }
    assertEquals(List.of(1), paid(table));
    assertNotEquals(List.of("failed"), history(fence));
  }

  @ParameterizedTest
  @ValueSource(booleans = {true, false})
  void leaderLeavesAWriteOnALazyConnectionToTheCaller(boolean commits) throws Exception {
    String table = invoices();
    try (var connection = new LazyConnectionDataSourceProxy(source).getConnection()) {
      connection.setAutoCommit(false);
      LOCKS.lead(fence, lease -> pay(connection, table, 1));
      if (commits) {
        connection.commit();
      } else {
        connection.rollback();
      }
    }
    eventually(() -> !isHeld(fence));
    assertEquals(commits ? List.of(1) : List.of(), paid(table));
    assertEquals(!commits, List.of("failed").equals(history(fence)));
  }

  @Test
  void leaderEndsAtTheOutageOfAnotherDatabase() {
    assertThrows(
        SQLException.class,
        () ->
            LOCKS.lead(
                fence,
                lease -> {
                  try (Connection unguarded = pool.getConnection()) {
                    execute(unguarded, "select pg_terminate_backend(pg_backend_pid())");
                  }
                }));
  }

  @Test
  void leaderGuardsAllThreadsAlsoBetweenItsTerms() throws Exception {
    String table = invoices();
    var jdbc = new JdbcTemplate(source);
    IntConsumer pay = id -> jdbc.update("update " + table + " set paid = true where id = ?", id);
    var terms = new Semaphore(0);
    var ends = new Semaphore(0);
    var leader =
        inThread(() -> {
          LOCKS.lead(
              fence,
              LockOptions.defaults().withAllThreads(),
              lease -> {
                terms.release();
                try {
                  Thread.sleep(Long.MAX_VALUE);
                } finally {
                  ends.release();
                }
              });
          return null;
        });
    try {
      terms.acquire();
      pay.accept(1);
      Object rival = sql("select fencegate.take('%s')", fence);
      assertThrows(LeaseLostException.class, () -> pay.accept(2));
      ends.acquire();
      assertThrows(LeaseLostException.class, () -> pay.accept(3));
      Fencegate.unguarded(() -> pay.accept(4));
      sql("select fencegate.release('%s', '%s')", fence, rival);
      terms.acquire();
      pay.accept(5);
    } finally {
      leader.cancel(true);
      eventually(() -> LOCKS.leases.grants().isEmpty());
    }
    assertEquals(List.of(1, 4, 5), paid(table));
    assertThrows(
        IllegalArgumentException.class,
        () -> LOCKS.lock(fence, LockOptions.defaults().withAllThreads()));
  }

  @Test
  void leaderIsWarnedOfAThreadWithoutItsLease() {
    try (var locks = new Fencegate(URL)) {
      Runnable query = () -> new JdbcTemplate(locks.guard(pool)).execute("select 1");
      for (int expected : List.of(0, 1)) {
        Runnable task = expected == 0 ? () -> Fencegate.unguarded(query) : query;
        List<String> warnings =
            warningsOf(() ->
                locks.lead(
                    fence,
                    lease -> {
                      query.run();
                      CompletableFuture.runAsync(task).thenRunAsync(task).get();
                    }));
        assertEquals(
            expected, warnings.stream().filter(text -> text.contains("withAllThreads")).count());
      }
    }
  }
}
