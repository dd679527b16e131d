package fencegate;

import static fencegate.Fixtures.*;
import static org.junit.jupiter.api.Assertions.*;

import com.zaxxer.hikari.HikariDataSource;
import java.sql.Connection;
import java.sql.DriverManager;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import javax.sql.DataSource;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.junit.jupiter.params.provider.ValueSource;

/** Tasks that borrow a lease, as those on Spring's executors do. */
@SuppressWarnings("try") // A lease guards its block without being named in it.
@Timeout(60)
class LoanTest {
  private final HikariDataSource pool = pool(URL, 2);
  private final DataSource source = LOCKS.guard(pool);
  private final CountDownLatch hasWritten = new CountDownLatch(1);
  private final CountDownLatch mayGoOn = new CountDownLatch(1);

  /** The name of both the table and the fence. */
  private String name;

  @BeforeEach
  void createTable() throws Exception {
    name = invoices();
  }

  @AfterEach
  void disconnect() {
    pool.close();
  }

  private Void payNow(int id) throws Exception {
    try (Connection connection = source.getConnection()) {
      pay(connection, name, id);
    }
    return null;
  }

  /** Starts a task that pays the first invoice, and then waits with its transaction open. */
  private Future<Void> startTransaction(Ways.Way<Connection> rest) throws Exception {
    Future<Void> task =
        onLoan(() -> {
          try (Connection connection = source.getConnection()) {
            connection.setAutoCommit(false);
            pay(connection, name, 1);
            hasWritten.countDown();
            mayGoOn.await();
            rest.write(connection, new Ways.Row(name, 2));
          }
          return null;
        });
    hasWritten.await();
    return task;
  }

  private static void assertRefused(Future<?> task) {
    assertNotNull(lossIn(assertThrows(ExecutionException.class, task::get)));
  }

  @Test
  void openTransactionIsRefusedAtItsCommitAfterTheBlockHasEnded() throws Exception {
    Lease lease = LOCKS.lock(name);
    Future<Void> task = startTransaction((connection, row) -> connection.commit());
    steal(name);
    assertFalse(lease.release());
    mayGoOn.countDown();
    assertRefused(task);
    assertEquals(List.of(), paid(name));
  }

  @Test
  void transactionOutlivesAHealthyLockWithoutDelayingItsRelease() throws Exception {
    Future<Void> task;
    try (var lease = LOCKS.lock(name)) {
      task = startTransaction((connection, row) -> connection.commit());
    }
    assertFalse(isHeld(name));
    steal(name);
    mayGoOn.countDown();
    task.get();
    assertEquals(List.of(1), paid(name));
  }

  @ParameterizedTest
  @CsvSource({
    "REPEATABLE_READ, false",
    "REPEATABLE_READ, true",
    "SERIALIZABLE, false",
    "SERIALIZABLE, true"
  })
  void snapshotHidesNeitherRenewalsNorATakeover(String isolation, boolean isLost) throws Exception {
    pool.setTransactionIsolation("TRANSACTION_" + isolation);
    Lease lease = LOCKS.lock(name);
    Future<Void> task = startTransaction((connection, row) -> connection.commit());
    assertTrue(lease.grants().get(0).renew());
    if (isLost) {
      steal(name);
    }
    mayGoOn.countDown();
    if (isLost) {
      assertThrows(ExecutionException.class, task::get);
    } else {
      task.get();
    }
    lease.release();
    assertEquals(isLost ? List.of() : List.of(1), paid(name));
  }

  @Test
  void transactionGetsTheLockAfterItsLender() throws Exception {
    Future<Void> task;
    try (var lease = LOCKS.lock(name)) {
      task =
          startTransaction((connection, row) -> {
            try (var own = LOCKS.lock(name)) {
              execute(connection, row.update());
              connection.commit();
            }
          });
      mayGoOn.countDown();
    }
    task.get();
    assertEquals(List.of(1, 2), paid(name));
  }

  @Test
  void rollbackOfATaskDoesNotFailItsJob() throws Exception {
    var task = new Future<?>[1];
    Job<Exception> job = lease -> task[0] = startTransaction((c, row) -> c.rollback());
    assertEquals(JobResult.RAN, LOCKS.onceFor(name, "2026-01-01", job));
    mayGoOn.countDown();
    task[0].get();
    assertEquals(JobResult.ALREADY_DONE, LOCKS.onceFor(name, "2026-01-01", job));
  }

  @Test
  void releaseWaitsForACommitThatHasPresentedTheToken() throws Exception {
    sql("alter table %s add n int unique deferrable initially deferred", name);
    String blocked = "select from pg_locks where locktype = 'transactionid' and not granted";
    try (Connection other = DriverManager.getConnection(URL)) {
      other.setAutoCommit(false);
      execute(other, "update %s set n = 7 where id = 2".formatted(name));
      Lease lease = LOCKS.lock(name);
      Future<Void> task =
          startTransaction((connection, row) -> {
            execute(connection, "update %s set n = 7 where id = 1".formatted(name));
            connection.commit();
          });
      mayGoOn.countDown();
      eventually(() -> (Boolean) sql("select exists (%s)", blocked));
      var releaser = Threads.start("test", lease::release);
      eventually(() -> isIn(releaser, "awaitBorrowers"));
      other.rollback();
      task.get();
      releaser.join();
    }
    assertEquals(List.of(1), paid(name));
    assertFalse(isHeld(name));
  }

  private static boolean isIn(Thread thread, String method) {
    return List.of(thread.getStackTrace()).stream().anyMatch(f -> f.getMethodName().equals(method));
  }

  @ParameterizedTest
  @ValueSource(booleans = {true, false})
  void roleWithoutTheGrantIsGuarded(boolean isLost) throws Exception {
    sql("create role %s; grant all on %1$s to %1$s", name);
    Lease lease = LOCKS.lock(name);
    Future<Void> task =
        startTransaction((connection, row) -> {
          execute(connection, "set local role " + name);
          execute(connection, row.update());
          connection.commit();
        });
    if (isLost) {
      steal(name);
    }
    mayGoOn.countDown();
    if (isLost) {
      assertRefused(task);
    } else {
      task.get();
    }
    lease.release();
    assertEquals(isLost ? List.of() : List.of(1, 2), paid(name));
  }

  @Test
  void loanPassesToFurtherTasksButNotToUnguardedCode() throws Exception {
    Lease lease = LOCKS.lock(name);
    steal(name);
    Callable<Future<Void>> further = () -> onLoan(() -> payNow(1));
    assertRefused(onLoan(further).get());
    onLoan(() -> Fencegate.unguarded(() -> assertDoesNotThrow(() -> payNow(2)))).get();
    Fencegate.unguarded(() -> onLoan(() -> payNow(3))).get();
    lease.release();
    assertEquals(List.of(2, 3), paid(name));
  }

  @Test
  void threadWritesAgainAfterATaskOfALostLock() throws Exception {
    Lease lease = LOCKS.lock(name);
    Runnable task = Lease.lendTo(() -> assertThrows(LeaseLostException.class, () -> payNow(1)));
    steal(name);
    lease.release();
    task.run();
    payNow(2);
    assertEquals(List.of(2), paid(name));
  }

  @Test
  void protectedTableRefusesALoanAndAdmitsAWrappedTask() throws Exception {
    sql("select fencegate.protect('%s', fence => '%1$s')", name);
    try (Lease lease = LOCKS.lock(name)) {
      assertThrows(ExecutionException.class, onLoan(() -> payNow(1))::get);
      onLoan(lease.wrap(() -> payNow(2))).get();
    }
    assertEquals(List.of(2), paid(name));
  }

  @Test
  void plainThreadBorrowsNothing() throws Exception {
    Lease lease = LOCKS.lock(name);
    steal(name);
    var unrelated = new Thread(() -> assertDoesNotThrow(() -> payNow(1)));
    unrelated.start();
    unrelated.join();
    lease.release();
    assertEquals(List.of(1), paid(name));
  }
}
