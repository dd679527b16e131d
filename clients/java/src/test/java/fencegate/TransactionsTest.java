package fencegate;

import static fencegate.Fixtures.*;
import static org.junit.jupiter.api.Assertions.*;

import com.zaxxer.hikari.HikariDataSource;
import java.sql.Connection;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.Callable;
import javax.sql.DataSource;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.EnumSource;
import org.springframework.jdbc.datasource.DataSourceTransactionManager;
import org.springframework.jdbc.datasource.TransactionAwareDataSourceProxy;
import org.springframework.transaction.annotation.Propagation;
import org.springframework.transaction.support.TransactionTemplate;

/** Locks that begin and end inside a transaction, and connections that are closed inside one. */
@SuppressWarnings("try") // A lease guards its block without being named in it.
class TransactionsTest {
  private static final LockOptions NO_WAIT = LockOptions.defaults().withWait(Duration.ZERO);

  private final HikariDataSource pool = pool(URL, 3);
  private final DataSource source = LOCKS.guard(pool);
  private final DataSource aware = new TransactionAwareDataSourceProxy(source);
  private final String fence = name();
  private String table;

  private interface Work {
    void run() throws Exception;
  }

  @BeforeEach
  void createTable() throws Exception {
    table = invoices();
  }

  @AfterEach
  void disconnect() {
    pool.close();
    assertEquals(List.of(), Context.replace(Context.EMPTY).leases());
  }

  private static void transaction(DataSource managed, Propagation propagation, Work work) {
    var template = new TransactionTemplate(new DataSourceTransactionManager(managed));
    template.setPropagationBehavior(propagation.value());
    template.executeWithoutResult(status -> assertDoesNotThrow(work::run));
  }

  private void payThrough(DataSource database, int id) throws Exception {
    try (Connection connection = database.getConnection()) {
      pay(connection, table, id);
    }
  }

  private boolean isFreeForOthers() throws Exception {
    Callable<Boolean> other = () -> LOCKS.tryLock(fence).map(Lease::release).orElse(false);
    return inThread(other).get();
  }

  @Test
  void handleThatIsClosedInsideATransactionKeepsItsWrites() throws Exception {
    DataSource handles = LOCKS.guard(new TransactionAwareDataSourceProxy(pool));
    try (var lease = LOCKS.lock(fence)) {
      transaction(
          pool,
          Propagation.REQUIRED,
          () -> {
            payThrough(handles, 1);
            payThrough(handles, 2);
          });
    }
    assertEquals(List.of(1, 2), paid(table));
    assertFalse(isHeld(fence));
  }

  @ParameterizedTest
  @EnumSource(names = {"REQUIRES_NEW", "NOT_SUPPORTED"})
  void lockLeavesASuspendedTransactionAlone(Propagation inner) throws Exception {
    transaction(
        source,
        Propagation.REQUIRED,
        () -> {
          payThrough(aware, 1);
          transaction(
              source,
              inner,
              () -> {
                try (var lease = LOCKS.lock(fence)) {
                  payThrough(aware, 2);
                }
              });
          assertTrue(isFreeForOthers());
          payThrough(aware, 3);
        });
    assertEquals(List.of(1, 2, 3), paid(table));
  }

  @Test
  void closedLockIsGrantedAgainInATransactionOfSpring() throws Exception {
    transaction(
        source,
        Propagation.REQUIRED,
        () -> {
          for (int id : List.of(1, 2)) {
            try (var lease = LOCKS.lock(fence, NO_WAIT)) {
              assertThrows(IllegalStateException.class, () -> LOCKS.lock(fence));
              assertTrue(LOCKS.tryLock(fence).isEmpty());
              payThrough(aware, id);
            }
            assertFalse(isFreeForOthers());
          }
        });
    assertEquals(List.of(1, 2), paid(table));
    assertFalse(isHeld(fence));
  }

  @Test
  void closedLockIsGrantedAgainAndOutlastsTheTransaction() throws Exception {
    String second = name();
    try (Connection connection = source.getConnection()) {
      connection.setAutoCommit(false);
      try (var lease = LOCKS.lock(fence, NO_WAIT.withTtl(Duration.ofSeconds(2)))) {
        pay(connection, table, 1);
      }
      try (var lease = LOCKS.lock(List.of(second, fence), NO_WAIT)) {
        connection.commit();
        String renewed =
            "select expires_at > granted_at + '4 s' from fencegate.fences where name = '%s'";
        eventually(() -> (Boolean) sql(renewed, fence));
      }
      assertFalse(isHeld(fence) || isHeld(second));
    }
    assertEquals(List.of(1), paid(table));
  }

  @Test
  void lockThatWasLostMeanwhileIsNotGrantedAgain() throws Exception {
    try (Connection connection = source.getConnection()) {
      connection.setAutoCommit(false);
      LOCKS.lock(fence).close();
      steal(fence);
      assertTrue(LOCKS.tryLock(fence).isEmpty());
    }
  }
}
