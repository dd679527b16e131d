package fencegate;

import static fencegate.Fixtures.*;
import static org.junit.jupiter.api.Assertions.*;

import com.zaxxer.hikari.HikariDataSource;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.atomic.AtomicInteger;
import javax.sql.DataSource;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DataSourceTransactionManager;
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
    eventually(() -> !isHeld(fence));
    assertEquals(List.of(outcome), history(fence));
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
    LOCKS.once(
        fence,
        PERIOD,
        lease -> {
          try (Connection connection = source.getConnection()) {
            connection.setAutoCommit(false);
            execute(connection, text.formatted(table));
            if (commits) {
              connection.commit();
            }
          }
        });
    assertOutcome(outcome);
  }

  @ParameterizedTest
  @CsvSource({"true, released", "false, failed"})
  void jobInsideATransactionEndsAsThatDoes(boolean commits, String outcome) throws Exception {
    String update = "update " + invoices() + " set paid = true";
    new TransactionTemplate(new DataSourceTransactionManager(source))
        .executeWithoutResult(
            status -> {
              LOCKS.once(fence, PERIOD, lease -> new JdbcTemplate(source).update(update));
              if (!commits) {
                status.setRollbackOnly();
              }
            });
    assertOutcome(outcome);
  }

  @Test
  void jobThatIsEndedByTheExitHasFailed() throws Exception {
    var locks = new Fencegate(URL);
    locks.once(fence, PERIOD, lease -> locks.close());
    assertOutcome("failed");
  }

  @Test
  void jobThatIsStoppedByMaxHoldHasFailed() throws Exception {
    var options = LockOptions.defaults().withMaxHold(Duration.ofMillis(100));
    LOCKS.once(fence, PERIOD, options, lease -> eventually(lease::isLost));
    assertOutcome("failed");
  }

  @Test
  void interruptedJobHasFailed() throws Exception {
    LOCKS.once(fence, PERIOD, lease -> Thread.currentThread().interrupt());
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
}
