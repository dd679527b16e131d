package fencegate;

import static fencegate.Fixtures.*;
import static fencegate.JobResult.*;
import static org.junit.jupiter.api.Assertions.*;

import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.time.Instant;
import java.time.LocalDate;
import java.time.LocalDateTime;
import java.time.OffsetDateTime;
import java.time.YearMonth;
import java.time.ZonedDateTime;
import java.time.temporal.Temporal;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.BooleanSupplier;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.jdbc.datasource.DataSourceTransactionManager;
import org.springframework.jdbc.datasource.DataSourceUtils;
import org.springframework.jdbc.datasource.DriverManagerDataSource;
import org.springframework.jdbc.datasource.LazyConnectionDataSourceProxy;
import org.springframework.transaction.support.TransactionTemplate;

/** What {@code onceFor} and {@code oncePer} do beyond the behaviour table. */
class OnceTest {
  private static final String DAY = "2026-12-01";
  private static final Duration PERIOD = Duration.ofHours(1);
  private static final Job<RuntimeException> NOTHING = lease -> {};

  private final String fence = name();

  /** A client that cannot connect while the condition holds. */
  private static Fencegate clientWithOutage(BooleanSupplier isDown) {
    Connector connector = Connector.of(URL, null, null);
    return new Fencegate(
        () -> {
          if (isDown.getAsBoolean()) {
            throw new SQLException("Connection refused", "08001");
          }
          return connector.connect();
        },
        null);
  }

  /** A client whose caller is interrupted during the first request. */
  private static Fencegate clientThatIsInterrupted() {
    return clientWithOutage(() -> {
      Thread.currentThread().interrupt();
      return false;
    });
  }

  @Test
  void eachTypeNamesTheSameTime() {
    for (Temporal time :
        List.<Temporal>of(
            LocalDate.parse(DAY),
            YearMonth.of(2026, 12),
            Instant.parse("2026-12-01T00:00:00.000000001Z"),
            OffsetDateTime.parse("2026-11-30T19:00-05:00"),
            ZonedDateTime.parse("2026-12-01T01:00+01:00[Europe/Berlin]"))) {
      String fence = name();
      assertEquals(RAN, LOCKS.onceFor(fence, time, NOTHING));
      assertEquals(ALREADY_DONE, LOCKS.onceFor(fence, DAY, NOTHING));
      assertEquals(RAN, LOCKS.onceFor(fence, "2026-12-01T00:00:00.000001Z", NOTHING));
    }
  }

  @Test
  void timeWithoutAZoneIsRefusedWithCauseAndRemedy() {
    var error =
        assertThrows(
            IllegalArgumentException.class,
            () -> LOCKS.onceFor(fence, LocalDateTime.of(2026, 12, 1, 3, 0), NOTHING));
    assertTrue(error.getMessage().matches(".*no time zone.*Write .*"), error.getMessage());
  }

  @Test
  void jobThatClosesItsOwnLeaseEndsAsTheJobDoes() {
    assertThrows(
        ArithmeticException.class,
        () ->
            LOCKS.onceFor(
                fence,
                DAY,
                lease -> {
                  lease.close();
                  throw new ArithmeticException();
                }));
    assertEquals(RAN, LOCKS.onceFor(fence, DAY, Lease::close));
    assertEquals(ALREADY_DONE, LOCKS.onceFor(fence, DAY, NOTHING));
  }

  @Test
  void jobThatClosesItsOwnLeaseStaysGuardedAndRenewed() throws Exception {
    String table = invoices();
    var options = LockOptions.defaults().withTtl(Duration.ofSeconds(3));
    String isRenewed =
        "select expires_at > granted_at + ttl + '10 ms' from fencegate.fences where name = '%s'";
    try (var connection = LOCKS.guard(new DriverManagerDataSource(URL)).getConnection()) {
      Job<Exception> stale =
          lease -> {
            lease.close();
            steal(lease.name());
            pay(connection, table, 1);
          };
      lossIn(assertThrows(Exception.class, () -> LOCKS.onceFor(name(), DAY, stale)));
      assertEquals(List.of(), paid(table));

      Job<Exception> healthy =
          lease -> {
            lease.close();
            eventually(() -> (Boolean) sql(isRenewed, fence));
            pay(connection, table, 2);
            assertThrows(IllegalStateException.class, () -> LOCKS.lock(fence));
          };
      assertEquals(RAN, LOCKS.onceFor(fence, DAY, options, healthy));
      assertFalse(isHeld(fence));
      pay(connection, table, 3);
    }
    assertEquals(List.of(2, 3), paid(table));
  }

  @Test
  void jobThatGivesUpInAnOutageHasFailedEvenIfItsLeaseIsRenewedLater() throws Exception {
    var isDown = new AtomicBoolean(true);
    var connects = new AtomicInteger();
    var options = LockOptions.defaults().withTtl(Duration.ofSeconds(1));
    // The acquisition has the first connection. The renewer needs one of its own.
    try (var locks = clientWithOutage(() -> connects.incrementAndGet() > 1 && isDown.get())) {
      Job<Exception> job =
          lease -> {
            eventually(lease::isLost);
            isDown.set(false);
            eventually(() -> !lease.isLost());
          };
      assertThrows(LeaseLostException.class, () -> locks.onceFor(fence, DAY, options, job));
    }
    assertEquals(RAN, LOCKS.onceFor(fence, DAY, NOTHING));
  }

  @Test
  void waitForPostgresEndsWithThePeriodOrAnInterrupt() {
    var attempts = new AtomicInteger();
    try (var locks = clientWithOutage(() -> attempts.incrementAndGet() > 0)) {
      assertThrows(
          NoAnswerException.class, () -> locks.oncePer(fence, Duration.ofMillis(100), NOTHING));
    }
    BooleanSupplier interruptedOutage =
        () -> {
          Thread.currentThread().interrupt();
          return attempts.incrementAndGet() > 0;
        };
    try (var locks = clientWithOutage(interruptedOutage)) {
      assertThrows(NoAnswerException.class, () -> locks.onceFor(fence, DAY, NOTHING));
      assertTrue(Thread.interrupted());
    }
    assertTrue(attempts.get() < 10, attempts + " attempts");
  }

  @Test
  void skipAfterAFailedRunIsAWarning() {
    assertEquals(RAN_AND_FAILED, LOCKS.oncePer(fence, PERIOD, Lease::markFailed));
    List<String> warnings =
        warningsOf(() -> assertEquals(LAST_RUN_FAILED, LOCKS.oncePer(fence, PERIOD, NOTHING)));
    assertTrue(warnings.toString().contains("the last run of " + fence + " failed"));
  }

  @Test
  void jobThatSwallowsARefusalStillThrows() throws Exception {
    try (Connection connection = LOCKS.guard(new DriverManagerDataSource(URL)).getConnection()) {
      Job<SQLException> job =
          lease -> {
            steal(fence);
            assertThrows(LeaseLostException.class, () -> execute(connection, "select 1"));
          };
      assertThrows(LeaseLostException.class, () -> LOCKS.onceFor(fence, DAY, job));
    }
  }

  @Test
  void skipIsAWarningUnlessTheHolderRunsThatTime() throws SQLException {
    sql("select fencegate.acquire_once_for('%s', '2026-12-26Z', '1 hour')", fence);
    for (String day : List.of("2026-12-26", "2026-12-27")) {
      List<String> warnings =
          warningsOf(() -> assertEquals(RUNNING_ELSEWHERE, LOCKS.onceFor(fence, day, NOTHING)));
      assertEquals(day.endsWith("27"), warnings.toString().contains("job skipped: " + fence), day);
    }
  }

  @Test
  void supersededTimeIsAWarning() {
    LOCKS.onceFor(fence, "2026-12-02", NOTHING);
    var options = LockOptions.defaults().withWaitForRun(Duration.ofSeconds(1));
    List<String> warnings =
        warningsOf(() -> assertEquals(SKIPPED, LOCKS.onceFor(fence, DAY, options, NOTHING)));
    assertTrue(warnings.toString().contains("backfill"), warnings.toString());
    assertTrue(LOCKS.isSuperseded(fence, LocalDate.parse(DAY)));
    assertFalse(LOCKS.isSuperseded(fence, "2026-12-02") || LOCKS.isSuperseded(fence, "2026-12-03"));
  }

  /** This switch does not compile if {@link JobResult} gains or loses a constant. */
  @Test
  void exhaustiveSwitchOverTheReleasedResultsWorks() {
    for (JobResult result : JobResult.values()) {
      int releasedOrdinal =
          switch (result) {
            case RAN -> 0;
            case RAN_AND_FAILED -> 1;
            case ALREADY_DONE -> 2;
            case RUNNING_ELSEWHERE -> 3;
            case LAST_RUN_FAILED -> 4;
            case SKIPPED -> 5;
          };
      assertEquals(releasedOrdinal, result.ordinal());
    }
  }

  @Test
  void jobsIgnoreTheWaitOfALock() throws Exception {
    steal(fence);
    var shared = LockOptions.defaults().withWait(Duration.ofSeconds(1));
    assertEquals(RUNNING_ELSEWHERE, LOCKS.onceFor(fence, DAY, shared, NOTHING));
    assertEquals(RUNNING_ELSEWHERE, LOCKS.oncePer(fence, PERIOD, shared, NOTHING));
  }

  /** An open reader delays the release, so the client has to decide before that. */
  @ParameterizedTest
  @CsvSource({"false, false", "false, true", "true, false", "true, true"})
  void onlyACommitStoresTheSuccessAfterComplete(boolean retries, boolean leavesReader)
      throws Exception {
    try (var pool = pool(URL, 1);
        Connection connection = LOCKS.guard(pool).getConnection()) {
      Job<SQLException> job =
          lease -> {
            connection.setAutoCommit(false);
            lease.complete(connection);
            connection.rollback();
            if (retries) {
              lease.complete(connection);
              connection.commit();
            }
            if (leavesReader) {
              execute(connection, "select 1");
            }
          };
      Callable<JobResult> call = () -> LOCKS.onceFor(fence, DAY, job);
      List<String> warnings = warningsOf(() -> assertEquals(!retries, failsUncommitted(call)));
      assertEquals(!retries, warnings.toString().contains("that transaction did not commit"));
      connection.commit();
    }
    assertEquals(List.of(retries ? "released" : "failed"), history(fence));
    assertEquals(retries ? ALREADY_DONE : RAN, LOCKS.onceFor(fence, DAY, NOTHING));
  }

  @ParameterizedTest
  @CsvSource({"select 1, false", "create temp table written (), true", "select 1 / 0, false"})
  void resultIsFinalIfTheJobLeavesItsOwnTransactionOpen(String statement, boolean fails)
      throws Exception {
    try (var pool = pool(URL, 1)) {
      Connection connection = LOCKS.guard(pool).getConnection();
      connection.setTransactionIsolation(Connection.TRANSACTION_REPEATABLE_READ);
      Job<SQLException> job =
          lease -> {
            connection.setAutoCommit(false);
            try {
              execute(connection, statement);
            } catch (SQLException e) {
              assertEquals("22012", e.getSQLState());
            }
          };
      assertEquals(fails, failsUncommitted(() -> LOCKS.onceFor(fence, DAY, job)));
      assertEquals(
          fails ? "due" : "done",
          sql("select fencegate.run_state('%s', '%sZ')".formatted(fence, DAY)));
      try {
        connection.close();
      } catch (SQLException terminated) {
        assertTrue(fails);
      }
    }
  }

  @Test
  void interruptEndsTheWaitForARunElsewhere() throws Exception {
    steal(fence);
    var options = LockOptions.defaults().withWaitForRun(PERIOD);
    assertThrows(
        IllegalArgumentException.class, () -> LOCKS.oncePer(fence, PERIOD, options, NOTHING));
    try (var locks = clientThatIsInterrupted()) {
      assertThrows(LockHeldException.class, () -> locks.onceFor(fence, DAY, options, NOTHING));
      assertTrue(Thread.interrupted());
    }
  }

  @Test
  void interruptedThreadBeginsNoRunAndUsesNoPeriod() throws Exception {
    Job<RuntimeException> job = lease -> fail("the job has begun");
    try (var locks = clientThatIsInterrupted()) {
      assertThrows(FencegateException.class, () -> locks.oncePer(fence, PERIOD, job));
      assertThrows(FencegateException.class, () -> locks.onceFor(fence, DAY, job));
    } finally {
      assertTrue(Thread.interrupted());
    }
    assertEquals(RAN, LOCKS.oncePer(fence, PERIOD, NOTHING));
    assertEquals(List.of("released"), history(fence));
  }

  /** Autocommit is off before the job, as in many pools, so the transaction may be the caller's. */
  @ParameterizedTest
  @CsvSource({"true, true", "true, false", "false, true", "false, false"})
  void openWriteThatTheServerHasRolledBackFailsTheJob(boolean isScheduled, boolean isInJob)
      throws Exception {
    String table = invoices();
    try (Connection connection = LOCKS.guard(new DriverManagerDataSource(URL)).getConnection()) {
      connection.setAutoCommit(false);
      Job<SQLException> job =
          lease -> {
            pay(connection, table, 1);
            if (isInJob) {
              terminate(connection);
            }
          };
      Callable<JobResult> call =
          () -> isScheduled ? LOCKS.onceFor(fence, DAY, job) : LOCKS.oncePer(fence, PERIOD, job);
      assertEquals(isInJob, failsUncommitted(call));
      if (!isInJob) {
        terminate(connection);
        assertThrows(SQLException.class, () -> pay(connection, table, 2));
      }
    }
    assertEquals(List.of("failed"), history(fence));
  }

  @Test
  void openWriteThatTheServerRollsBackDuringTheVerdictFailsTheJob() throws Exception {
    String table = invoices();
    try (Connection connection = LOCKS.guard(new DriverManagerDataSource(URL)).getConnection()) {
      Job<SQLException> job =
          lease -> {
            connection.setAutoCommit(false);
            pay(connection, table, 1);
            execute(connection, "set idle_in_transaction_session_timeout = '250ms'");
          };
      assertTrue(failsUncommitted(() -> LOCKS.onceFor(fence, DAY, job)));
    }
    assertEquals(RAN, LOCKS.onceFor(fence, DAY, NOTHING));
  }

  @Test
  void connectionThatBreaksInAutocommitDoesNotFailTheJob() throws Exception {
    try (Connection connection = LOCKS.guard(new DriverManagerDataSource(URL)).getConnection()) {
      String fatal = "select pg_terminate_backend(pg_backend_pid())";
      Job<RuntimeException> job =
          lease -> assertThrows(SQLException.class, () -> execute(connection, fatal));
      assertEquals(RAN, LOCKS.onceFor(fence, DAY, job));
    }
    assertEquals(List.of("released"), history(fence));
  }

  /** As after a failover, the first request of the release finds its connection closed. */
  @ParameterizedTest
  @ValueSource(booleans = {true, false})
  void jobWhoseLeaseIsBrokenAtItsReleaseHasFailed(boolean isScheduled) throws Exception {
    Job<SQLException> job =
        lease ->
            sql(
                """
                update fencegate.current_token set server_run = 'earlier', timeline = null where name = '%s';
                select pg_terminate_backend(pid, 30000) from pg_stat_activity
                 where application_name = '%1$s'\
                """,
                fence);
    try (var locks = new Fencegate(URL + "&ApplicationName=" + fence)) {
      assertThrows(
          LeaseLostException.class,
          isScheduled
              ? () -> locks.onceFor(fence, DAY, job)
              : () -> locks.oncePer(fence, PERIOD, job));
    }
    assertEquals(List.of("failed"), history(fence));
  }

  @ParameterizedTest
  @ValueSource(booleans = {true, false})
  void openTransactionDelaysTheSuccessOnlyIfItHasWritten(boolean writes) throws Exception {
    String table = invoices();
    try (var pool = pool(URL, 1);
        Connection connection = LOCKS.guard(pool).getConnection()) {
      connection.setAutoCommit(false);
      LOCKS.onceFor(
          fence,
          DAY,
          lease -> {
            pay(connection, table, 1);
            connection.commit();
            execute(connection, (writes ? "delete from " : "select from ") + table);
          });
      assertEquals(writes, sql("select fencegate.done_for('%s')", fence) == null);
    }
  }

  /** A lazy connection, like the session of an ORM, begins the caller's transaction in the job. */
  @ParameterizedTest
  @CsvSource({"true, true", "true, false", "false, true", "false, false"})
  void oncePerLeavesAnOpenWriteToItsCaller(boolean isLazy, boolean commits) throws Exception {
    String table = invoices();
    var guarded = LOCKS.guard(new DriverManagerDataSource(URL));
    var source = isLazy ? new LazyConnectionDataSourceProxy(guarded) : guarded;
    try (Connection connection = source.getConnection()) {
      connection.setAutoCommit(!isLazy);
      Job<SQLException> job =
          lease -> {
            connection.setAutoCommit(false);
            pay(connection, table, 1);
          };
      assertEquals(RAN, LOCKS.oncePer(fence, PERIOD, job));
      if (commits) {
        connection.commit();
      }
    }
    assertEquals(commits ? List.of(1) : List.of(), paid(table));
    assertEquals(List.of(commits ? "released" : "failed"), historyAfterRelease(fence));
    assertEquals(commits ? ALREADY_DONE : LAST_RUN_FAILED, LOCKS.oncePer(fence, PERIOD, NOTHING));
  }

  @ParameterizedTest
  @CsvSource({"true, true", "true, false", "false, true", "false, false"})
  void oncePerSharesTheFateOfSpringsTransaction(boolean isLazy, boolean commits) throws Exception {
    String table = invoices();
    var guarded = LOCKS.guard(new DriverManagerDataSource(URL));
    var source = isLazy ? new LazyConnectionDataSourceProxy(guarded) : guarded;
    Job<SQLException> job = lease -> pay(DataSourceUtils.getConnection(source), table, 1);
    new TransactionTemplate(new DataSourceTransactionManager(source))
        .executeWithoutResult(status -> {
          assertEquals(RAN, assertDoesNotThrow(() -> LOCKS.oncePer(fence, PERIOD, job)));
          if (!commits) {
            status.setRollbackOnly();
          }
        });
    assertEquals(commits ? List.of(1) : List.of(), paid(table));
    assertEquals(List.of(commits ? "released" : "failed"), history(fence));
  }

  @Test
  void completeRejectsAutocommit() throws Exception {
    try (var pool = pool(URL, 1);
        Connection connection = pool.getConnection()) {
      assertThrows(
          IllegalStateException.class,
          () -> LOCKS.onceFor(fence, DAY, lease -> lease.complete(connection)));
    }
    assertEquals(RAN, LOCKS.onceFor(fence, DAY, NOTHING));
  }

  @Test
  void jobIsSkippedIfTheLookupOfTheReasonFails() throws Exception {
    sql("create database %s", fence);
    try (var locks = new Fencegate(URL.replace("/postgres?", "/" + fence + "?"))) {
      locks.migrate();
      locks.service.pool.query("drop function fencegate.skip_reason; select 1");
      assertEquals(RAN, locks.oncePer(fence, PERIOD, NOTHING));
      assertEquals(SKIPPED, locks.oncePer(fence, PERIOD, NOTHING));
    }
  }
}
