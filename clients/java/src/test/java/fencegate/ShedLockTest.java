package fencegate;

import static fencegate.Fixtures.*;
import static org.junit.jupiter.api.Assertions.*;

import com.zaxxer.hikari.HikariDataSource;
import fencegate.shedlock.FencedLockProvider;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import net.javacrumbs.shedlock.core.ClockProvider;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.LockProvider;
import net.javacrumbs.shedlock.core.SimpleLock;
import net.javacrumbs.shedlock.provider.jdbctemplate.JdbcTemplateLockProvider;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;

class ShedLockTest {
  static final String TABLE =
      """
      create table if not exists shedlock (name text primary key, lock_until timestamp,
                                           locked_at timestamp, locked_by text)""";
  private static final Duration LONG = Duration.ofMinutes(5);
  private static final Duration SHORT = Duration.ofMillis(50);

  private final HikariDataSource pool = pool(URL, 2);
  private final LockProvider plain = new JdbcTemplateLockProvider(LOCKS.guard(pool));
  private final LockProvider fenced = new FencedLockProvider(LOCKS, plain);
  private final String name = name();

  @BeforeAll
  static void createTable() throws Exception {
    sql(TABLE);
  }

  @AfterEach
  void disconnect() {
    pool.close();
    assertEquals(List.of(), Context.replace(List.of()));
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
    Context.leases().get(0).check();
    extended.unlock();
    assertFalse(isHeld(name));
    assertTrue(lock(fenced, LONG, Duration.ZERO).isEmpty());
  }

  @Test
  void lockCanBeUnlockedAfterAFailedExtension() throws Exception {
    SimpleLock lock = lock(fenced, SHORT, Duration.ZERO).orElseThrow();
    eventually(
        () ->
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
}
