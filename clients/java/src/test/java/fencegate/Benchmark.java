package fencegate;

import static fencegate.Fixtures.*;
import static java.nio.charset.StandardCharsets.UTF_8;

import fencegate.shedlock.FencedLockProvider;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.sql.Connection;
import java.time.Duration;
import java.util.Map;
import javax.sql.DataSource;
import net.javacrumbs.shedlock.core.ClockProvider;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.LockProvider;
import net.javacrumbs.shedlock.provider.jdbctemplate.JdbcTemplateLockProvider;

/** For bench.py: reads the name of a task, repeats it for a second, and prints its rate. */
final class Benchmark {
  private interface Task {
    void run() throws Exception;
  }

  private Benchmark() {}

  public static void main(String[] arguments) throws Exception {
    sql(ShedLockTest.TABLE);
    String table = invoices();
    try (var pool = pool(URL, 2);
        var writer = LOCKS.lock("writer")) {
      var shedLock = new JdbcTemplateLockProvider(pool);
      var fenced = new FencedLockProvider(LOCKS, shedLock);
      DataSource guarded = LOCKS.guard(pool);
      Map<String, Task> tasks =
          Map.of(
              "lock", () -> LOCKS.lock("java").close(),
              "ShedLock", () -> lockAndUnlock(shedLock),
              "fenced ShedLock", () -> lockAndUnlock(fenced),
              "statement", () -> write(pool, table, true),
              "guarded statement", () -> write(guarded, table, true),
              "transaction", () -> write(pool, table, false),
              "guarded transaction", () -> write(guarded, table, false));
      var input = new BufferedReader(new InputStreamReader(System.in, UTF_8));
      for (String name; (name = input.readLine()) != null; writer.check()) {
        int count = 0;
        for (Deadline end = Deadline.after(Duration.ofSeconds(1)); !end.hasPassed(); count++) {
          tasks.get(name).run();
        }
        System.out.println(count);
      }
    }
  }

  private static void lockAndUnlock(LockProvider provider) {
    provider
        .lock(
            new LockConfiguration(
                ClockProvider.now(), "job", Duration.ofSeconds(30), Duration.ZERO))
        .orElseThrow()
        .unlock();
  }

  private static void write(DataSource source, String table, boolean autocommit) throws Exception {
    try (Connection connection = source.getConnection();
        var update =
            connection.prepareStatement("update " + table + " set paid = true where id = 1")) {
      connection.setAutoCommit(autocommit);
      update.execute();
      if (!autocommit) {
        connection.commit();
      }
    }
  }
}
