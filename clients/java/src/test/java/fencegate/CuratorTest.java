package fencegate;

import static fencegate.Fixtures.*;
import static org.junit.jupiter.api.Assertions.*;

import com.zaxxer.hikari.HikariDataSource;
import fencegate.curator.FencedMutex;
import java.net.URI;
import java.sql.Connection;
import java.util.List;
import java.util.concurrent.TimeUnit;
import org.apache.curator.framework.CuratorFramework;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.recipes.locks.InterProcessMutex;
import org.apache.curator.retry.RetryNTimes;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

class CuratorTest {
  private final CuratorFramework curator = connect();
  private final HikariDataSource pool = pool(URL, 2);
  private final String fence = name();
  private final String path = "/locks/" + fence;
  private final FencedMutex mutex = new FencedMutex(LOCKS, curator, path, fence);
  private String table;

  private static CuratorFramework connect() {
    String address = URI.create(variable("LOCKS_URL")).getAuthority();
    var curator = CuratorFrameworkFactory.newClient(address, 4000, 4000, new RetryNTimes(20, 200));
    curator.start();
    return curator;
  }

  @BeforeEach
  void createTable() throws Exception {
    table = invoices();
  }

  @AfterEach
  void disconnect() {
    curator.close();
    pool.close();
    assertEquals(List.of(), Context.replace(Context.EMPTY).leases());
  }

  private void write(int id) throws Exception {
    try (Connection connection = LOCKS.guard(pool).getConnection()) {
      pay(connection, table, id);
    }
  }

  @Test
  void holderWhoseSessionHasEndedIsRefused() throws Exception {
    mutex.acquire();
    write(1);
    curator.getZookeeperClient().getZooKeeper().getTestable().injectSessionExpiration();
    inThread(
            () -> {
              try (CuratorFramework other = connect()) {
                var successor = new FencedMutex(LOCKS, other, path, fence);
                successor.acquire();
                write(2);
                successor.release();
              }
              return null;
            })
        .get();
    assertTrue(mutex.isOwnedByCurrentThread(), "Curator has not noticed");
    assertThrows(LeaseLostException.class, () -> write(3));
    mutex.release();
    assertEquals(List.of(1, 2), paid(table));
  }

  @Test
  void tokenHasTheCzxidAndTheNodeKeepsItsData() throws Exception {
    mutex.acquire();
    var node =
        curator.checkExists().forPath(path + "/" + curator.getChildren().forPath(path).get(0));
    assertTrue(mutex.lease().token().startsWith(node.getCzxid() + "-"));
    assertEquals(0, node.getVersion());
    assertFalse(new InterProcessMutex(curator, path).acquire(0, TimeUnit.SECONDS));
    mutex.release();
  }

  @Test
  void onlyTheLastReleaseEndsTheLease() throws Exception {
    mutex.acquire();
    String token = mutex.lease().token();
    assertTrue(mutex.acquire(1, TimeUnit.SECONDS));
    mutex.release();
    assertEquals(token, mutex.lease().token());
    write(1);
    mutex.release();
    assertFalse(isHeld(fence));
    assertEquals(List.of(), curator.getChildren().forPath(path));
    assertThrows(IllegalMonitorStateException.class, mutex::release);
  }

  @Test
  void mutexIsKeptUntilTheTransactionEnds() throws Exception {
    try (Connection connection = LOCKS.guard(pool).getConnection()) {
      connection.setAutoCommit(false);
      mutex.acquire();
      pay(connection, table, 1);
      mutex.release();
      assertTrue(mutex.isAcquiredInThisProcess());
      connection.commit();
    }
    assertFalse(mutex.isAcquiredInThisProcess());
    assertEquals(List.of(1), paid(table));
  }

  @Test
  void anotherMutexGetsThePathThatOnlyTheTransactionKeeps() throws Exception {
    var second = new FencedMutex(LOCKS, curator, path, fence);
    try (Connection connection = LOCKS.guard(pool).getConnection()) {
      connection.setAutoCommit(false);
      mutex.acquire();
      assertFalse(second.acquire(0, TimeUnit.SECONDS));
      pay(connection, table, 1);
      mutex.release();
      assertTrue(second.acquire(0, TimeUnit.SECONDS));
      assertTrue(second.isOwnedByCurrentThread() && second.isAcquiredInThisProcess());
      assertFalse(mutex.isOwnedByCurrentThread());
      connection.commit();
    }
    assertFalse(new InterProcessMutex(curator, path).acquire(0, TimeUnit.SECONDS));
    write(2);
    second.release();
    assertEquals(List.of(), curator.getChildren().forPath(path));
    assertEquals(List.of(1, 2), paid(table));
  }

  @ParameterizedTest
  @ValueSource(booleans = {true, false})
  void keptMutexThatWasLostIsAcquiredAnew(boolean hasLostItsNode) throws Exception {
    try (Connection connection = LOCKS.guard(pool).getConnection()) {
      connection.setAutoCommit(false);
      mutex.acquire();
      mutex.release();
      String node = path + "/" + curator.getChildren().forPath(path).get(0);
      if (hasLostItsNode) {
        curator.delete().forPath(node);
      } else {
        sql("select fencegate.force_release('%s')", fence);
      }
      assertTrue(mutex.acquire(0, TimeUnit.SECONDS));
      assertNull(curator.checkExists().forPath(node));
      connection.rollback();
    }
    assertEquals(1, curator.getChildren().forPath(path).size());
    write(1);
    mutex.release();
    assertEquals(List.of(), curator.getChildren().forPath(path));
  }

  @Test
  void failedTakeGivesTheMutexBack() {
    var misnamed = new FencedMutex(LOCKS, curator, path, path);
    assertThrows(IllegalArgumentException.class, misnamed::acquire);
    assertFalse(misnamed.isAcquiredInThisProcess());
  }

  @Test
  void holderWritesAfterARestartOfPostgresOnlyIfItHasTheMutex() throws Exception {
    String lostPath = path + "-lost";
    var lost = new FencedMutex(LOCKS, curator, lostPath, name());
    mutex.acquire();
    Lease lostLease =
        inThread(
                () -> {
                  lost.acquire();
                  return lost.lease();
                })
            .get();
    curator.delete().deletingChildrenIfNeeded().forPath(lostPath);
    restartPostgres();
    write(1);
    mutex.release();
    assertThrows(LeaseLostException.class, lostLease::check);
    assertEquals(List.of(1), paid(table));
  }
}
