package fencegate;

import static fencegate.Fixtures.*;
import static org.junit.jupiter.api.Assertions.*;

import java.sql.Connection;
import java.sql.DriverManager;
import java.time.Duration;
import java.util.ArrayList;
import java.util.concurrent.FutureTask;
import java.util.concurrent.atomic.AtomicInteger;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

class PoolTest {
  private static final Duration HOUR = Duration.ofHours(1);

  @Test
  void requestsShareTheOnlyConnectionOfARole() throws Exception {
    String role = name();
    sql("create role %s login connection limit 1 in role pg_read_all_data", role);
    try (var locks = new Fencegate(URL, role, null);
        var lease = locks.lock(role, LockOptions.defaults().withTtl(Duration.ofSeconds(9)))) {
      var others = new ArrayList<FutureTask<Boolean>>();
      for (int i = 0; i < 16; i++) {
        others.add(inThread(() -> locks.once(name(), HOUR, Lease::check)));
      }
      for (var other : others) {
        assertTrue(other.get());
      }
      String isRenewed =
          "select expires_at > granted_at + '10 s' from fencegate.fences where name = '%s'";
      eventually(() -> (Boolean) sql(isRenewed, lease.name()));
    }
  }

  @ParameterizedTest
  @ValueSource(booleans = {true, false})
  void extraConnectionIsOptionalAndIsNotKept(boolean hasRoom) throws Exception {
    String role = name();
    sql("create role %s login connection limit %d", role, hasRoom ? 4 : 3);
    String sessions = "select count(*) = 3 from pg_stat_activity where usename = '" + role + "'";
    var logins = new AtomicInteger();
    var pool =
        new Pool(
            () -> {
              try {
                return Connector.of(URL, role, null).connect();
              } finally {
                logins.incrementAndGet();
              }
            },
            3);
    var requests = new ArrayList<FutureTask<Object[]>>();
    try (Connection blocker = DriverManager.getConnection(URL)) {
      execute(blocker, "select pg_advisory_lock(1)");
      for (int i = 0; i < 5; i++) {
        requests.add(
            inThread(() -> pool.queryForAcquisition(HOUR, "select pg_advisory_xact_lock(1)")));
      }
      eventually(() -> (Boolean) sql(sessions + " and wait_event = 'advisory'"));
      var release = inThread(() -> pool.query(HOUR, "select 1"));
      requests.add(release);
      eventually(() -> logins.get() == 4 && release.isDone() == hasRoom);
      eventually(() -> (Boolean) sql(sessions));
      execute(blocker, "select pg_advisory_unlock(1)");
      for (var request : requests) {
        assertNotNull(request.get());
      }
      assertEquals(4, logins.get());
    } finally {
      pool.close();
    }
  }
}
