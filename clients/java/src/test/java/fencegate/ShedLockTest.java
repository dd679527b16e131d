package fencegate;

import static fencegate.Fixtures.*;
import static org.junit.jupiter.api.Assertions.*;

import com.zaxxer.hikari.HikariDataSource;
import fencegate.shedlock.FencedLockProvider;
import fencegate.shedlock.FencedTaskExecutor;
import java.io.IOException;
import java.time.Clock;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executors;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.atomic.AtomicInteger;
import javax.sql.DataSource;
import net.javacrumbs.shedlock.core.ClockProvider;
import net.javacrumbs.shedlock.core.DefaultLockingTaskExecutor;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.LockProvider;
import net.javacrumbs.shedlock.core.LockingTaskExecutor.Task;
import net.javacrumbs.shedlock.core.SimpleLock;
import net.javacrumbs.shedlock.provider.jdbctemplate.JdbcTemplateLockProvider;
import net.javacrumbs.shedlock.support.KeepAliveLockProvider;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DataSourceTransactionManager;
import org.springframework.transaction.support.TransactionTemplate;

class ShedLockTest {
  static final String TABLE =
      """
      create table if not exists shedlock (name text primary key, lock_until timestamp,
                                           locked_at timestamp, locked_by text)\
      """;
  private static final Duration LONG = Duration.ofMinutes(5);
  private static final Duration SHORT = Duration.ofMillis(50);

  private final HikariDataSource pool = pool(URL, 2);
  private final DataSource source = LOCKS.guard(pool);
  private final JdbcTemplateLockProvider plain = new JdbcTemplateLockProvider(source);
  private final LockProvider fenced = new FencedLockProvider(LOCKS, plain);
  private final ScheduledExecutorService extender = Executors.newSingleThreadScheduledExecutor();
  private final LockProvider keptAlive =
      new FencedLockProvider(LOCKS, new KeepAliveLockProvider(plain, extender));
  private final String name = name();

  @BeforeAll
  static void createTable() throws Exception {
    sql(TABLE);
  }

  @AfterEach
  void disconnect() {
    ClockProvider.setClock(Clock.systemUTC());
    extender.shutdownNow();
    pool.close();
    assertEquals(List.of(), Context.replace(Context.EMPTY).leases());
  }

  private Optional<SimpleLock> lock(LockProvider provider, Duration atMost, Duration atLeast) {
    return provider.lock(new LockConfiguration(ClockProvider.now(), name, atMost, atLeast));
  }

  private void awaitSuccessor() throws Exception {
    eventually(() -> inThread(() -> lock(fenced, LONG, Duration.ZERO)).get().isPresent());
  }

  @Test
  void excludesProgramsWithoutFencegate() {
    SimpleLock old = lock(plain, LONG, Duration.ZERO).orElseThrow();
    assertTrue(lock(fenced, LONG, Duration.ZERO).isEmpty());
    old.unlock();
    SimpleLock lock = lock(fenced, LONG, Duration.ZERO).orElseThrow();
    assertTrue(lock(plain, LONG, Duration.ZERO).isEmpty());
    assertTrue(lock(fenced, LONG, Duration.ZERO).isEmpty());
    lock.unlock();
    assertTrue(lock(plain, LONG, Duration.ZERO).isPresent());
  }

  @Test
  void extensionKeepsTheTokenAndLockAtLeastForHolds() throws Exception {
    SimpleLock lock = lock(fenced, LONG, Duration.ZERO).orElseThrow();
    SimpleLock extended = lock.extend(LONG, LONG).orElseThrow();
    Lease.current().orElseThrow().check();
    extended.unlock();
    assertFalse(isHeld(name));
    assertTrue(lock(fenced, LONG, Duration.ZERO).isEmpty());
  }

  @Test
  void lockCanBeUnlockedAfterAFailedExtension() throws Exception {
    SimpleLock lock = lock(fenced, SHORT, Duration.ZERO).orElseThrow();
    eventually(() ->
        sql(
                "select 1 from shedlock where name = '%s' and lock_until < now() at time zone 'utc'",
                name)
            != null);
    assertTrue(lock.extend(LONG, Duration.ZERO).isEmpty());
    awaitSuccessor();
    lock.unlock();
    assertTrue(isHeld(name));
  }

  @Test
  void runThatStallsBeforeItHasTheFenceIsSkipped() throws Exception {
    LockProvider stalling =
        configuration -> {
          Optional<SimpleLock> lock = plain.lock(configuration);
          assertDoesNotThrow(this::awaitSuccessor);
          return lock;
        };
    assertTrue(lock(new FencedLockProvider(LOCKS, stalling), SHORT, Duration.ZERO).isEmpty());
    assertEquals(1L, sql("select number from fencegate.fences where name = '%s' and held", name));
  }

  @Test
  void lockThatItsProviderHasKeptAliveIsUnlocked() throws Exception {
    LockProvider keeping = configuration -> lock(plain, LONG, Duration.ZERO);
    SimpleLock lock =
        lock(new FencedLockProvider(LOCKS, keeping), SHORT, Duration.ZERO).orElseThrow();
    eventually(Deadline.after(SHORT)::hasPassed);
    lock.unlock();
    assertTrue(lock(plain, LONG, Duration.ZERO).isPresent());
  }

  @ParameterizedTest
  @ValueSource(booleans = {true, false})
  void runBeyondLockAtMostForWritesAfterARestartOnlyIfItIsKeptAlive(boolean isKeptAlive)
      throws Exception {
    String table = invoices();
    SimpleLock lock = lock(isKeptAlive ? keptAlive : fenced, LONG, Duration.ZERO).orElseThrow();
    ClockProvider.setClock(Clock.offset(Clock.systemUTC(), LONG));
    // As a restart leaves it.
    sql("update fencegate.current_token set server_run = 'earlier' where name = '%s'", name);
    try (var connection = source.getConnection()) {
      pay(connection, table, 1);
    } catch (LeaseLostException e) {
      assertFalse(isKeptAlive, e.toString());
    } finally {
      lock.unlock();
    }
    assertEquals(isKeptAlive ? List.of(1) : List.of(), paid(table));
  }

  @Test
  void nextRunInATransactionDoesNotTakeTheFenceFromASuccessor() throws Exception {
    try (var connection = source.getConnection()) {
      connection.setAutoCommit(false);
      lock(keptAlive, LONG, Duration.ZERO).orElseThrow().unlock();
      sql("update shedlock set locked_by = 'successor' where name = '%s'", name);
      Object token = sql("select fencegate.take('%s')", name);
      lock(keptAlive, LONG, Duration.ZERO).ifPresent(SimpleLock::unlock);
      assertEquals(true, sql("select fencegate.renew('%s', '%s')", name, token));
    }
  }

  @Test
  void refusedRunLeavesItsSuccessorsLockAlone() throws Exception {
    SimpleLock overrun = lockBriefly();
    awaitSuccessor();
    overrun.unlock();
    assertTrue(lock(plain, LONG, Duration.ZERO).isEmpty());
  }

  @Test
  void threadThatLeftItsLockToExpireGetsTheNextOne() throws Exception {
    lockBriefly();
    awaitSuccessor();
    sql("update shedlock set lock_until = '2000-01-01' where name = '%s'", name);
    SimpleLock next = lock(fenced, LONG, Duration.ZERO).orElseThrow();
    new JdbcTemplate(source).execute("select 1");
    assertTrue(lock(plain, LONG, Duration.ZERO).isEmpty());
    next.unlock();
  }

  @Test
  void threadWorksAfterAnotherOneHasUnlocked() throws Exception {
    SimpleLock lock = lock(fenced, LONG, Duration.ZERO).orElseThrow();
    CompletableFuture.runAsync(lock::unlock).get();
    assertFalse(isHeld(name));
    new JdbcTemplate(source).execute("select 1");
  }

  @ParameterizedTest
  @CsvSource({"0, 3", "60, 1"})
  void runsInOneTransactionAreSkippedOnlyByLockAtLeastFor(int atLeast, int expected)
      throws Exception {
    var runs = new AtomicInteger();
    new TransactionTemplate(new DataSourceTransactionManager(source))
        .executeWithoutResult(status -> {
          for (int i = 0; i < 3; i++) {
            Optional<SimpleLock> lock = lock(fenced, LONG, Duration.ofSeconds(atLeast));
            lock.ifPresent(held -> runs.incrementAndGet());
            new JdbcTemplate(source).execute("select 1");
            lock.ifPresent(SimpleLock::unlock);
          }
          assertTrue(lock(plain, LONG, Duration.ZERO).isEmpty());
        });
    assertEquals(expected, runs.get());
    assertFalse(isHeld(name));
    assertEquals(atLeast == 0, lock(plain, LONG, Duration.ZERO).isPresent());
  }

  @Test
  void nestedProvidersFenceOnceWithThePrefix() throws Exception {
    var outer = new FencedLockProvider(LOCKS, fenced, "shop/");
    SimpleLock lock = lock(outer, LONG, Duration.ZERO).orElseThrow();
    assertTrue(isHeld("shop%2F" + name));
    assertFalse(isHeld(name));
    lock.unlock();
  }

  @Test
  void historyHasTheOutcomeOfEachTaskThatWasSeen() throws Throwable {
    var blind = new DefaultLockingTaskExecutor(fenced);
    var executor = new FencedTaskExecutor(blind);
    var lock = new LockConfiguration(ClockProvider.now(), name, LONG, Duration.ZERO);
    Runnable nothing = () -> {};
    Task failing =
        () -> {
          // The success of a re-entrant call is not that of the task.
          executor.executeWithLock(nothing, lock);
          throw new IOException();
        };
    executor.executeWithLock(nothing, lock);
    assertThrows(IOException.class, () -> executor.executeWithLock(failing, lock));
    assertEquals(7, executor.executeWithLock(() -> 7, lock).getResult());
    assertEquals(List.of("released", "failed", "released"), history(name));

    Task slowFailure =
        () -> {
          // Old enough for the history, which leaves out brief leases.
          sql(
              "update fencegate.current_token set granted_at = now() - '1 min'::interval where name = '%s'",
              name);
          throw new IOException();
        };
    assertThrows(IOException.class, () -> blind.executeWithLock(slowFailure, lock));
    assertEquals(List.of("released", "failed", "released"), history(name));
  }

  @Test
  void providersErrorStaysAsItIs() {
    var error = new ArithmeticException();
    LockProvider failing =
        configuration -> {
          throw error;
        };
    var provider = new FencedLockProvider(LOCKS, failing);
    assertSame(
        error, assertThrows(RuntimeException.class, () -> lock(provider, LONG, Duration.ZERO)));
  }

  private SimpleLock lockBriefly() {
    return lock(fenced, SHORT, Duration.ZERO).orElseThrow();
  }
}
