package fencegate.boot;

import static fencegate.Fixtures.*;
import static fencegate.JobResult.*;
import static org.junit.jupiter.api.Assertions.*;

import fencegate.Fencegate;
import fencegate.Lease;
import fencegate.LockOptions;
import jakarta.persistence.EntityManager;
import java.util.List;
import java.util.function.Consumer;
import javax.sql.DataSource;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.EnumSource;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DataSourceTransactionManager;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.TransactionStatus;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.transaction.support.TransactionTemplate;

/** {@code onceFor} and transactions of Spring. JPA writes the job's change only at the commit. */
class TransactionalJobTest {
  private static final String DAY = "2026-12-01";

  private static ConfigurableApplicationContext application;
  private static Fencegate locks;
  private static TransactionTemplate transactions;

  private final String fence = name();

  /** What happens to the transaction after the job has returned. */
  enum Rollback {
    EXCEPTION,
    ROLLBACK_ONLY,
    ROLLBACK_OF_A_PARTICIPANT,
    ERROR_BEFORE_THE_COMMIT,
    CONSTRAINT_AT_THE_FLUSH,
    ROW_GONE_AT_THE_FLUSH,
    CONSTRAINT_AT_THE_COMMIT
  }

  @BeforeAll
  static void start() {
    application = SpringBootTest.start(true);
    locks = application.getBean(Fencegate.class);
    transactions = new TransactionTemplate(application.getBean(PlatformTransactionManager.class));
  }

  @AfterAll
  static void stop() {
    application.close();
  }

  @BeforeEach
  void createTable() throws Exception {
    sql(
        """
        drop table if exists invoice;
        create table invoice (id int primary key,
                              paid_by text check (paid_by <> 'invalid') unique deferrable initially deferred);
        insert into invoice values (7, null), (8, 'duplicate')\
        """);
  }

  private static Invoice invoice() {
    return application.getBean(EntityManager.class).find(Invoice.class, 7);
  }

  private static void cause(Rollback rollback, TransactionStatus status) {
    switch (rollback) {
      case EXCEPTION -> throw new ArithmeticException();
      case ROLLBACK_ONLY -> status.setRollbackOnly();
      case ROLLBACK_OF_A_PARTICIPANT ->
          transactions.executeWithoutResult(TransactionStatus::setRollbackOnly);
      case ERROR_BEFORE_THE_COMMIT ->
          TransactionSynchronizationManager.registerSynchronization(
              new TransactionSynchronization() {
                @Override
                public void beforeCommit(boolean isReadOnly) {
                  throw new ArithmeticException();
                }
              });
      case CONSTRAINT_AT_THE_FLUSH -> invoice().paidBy = "invalid";
      case ROW_GONE_AT_THE_FLUSH -> assertDoesNotThrow(() -> sql("delete from invoice"));
      case CONSTRAINT_AT_THE_COMMIT -> invoice().paidBy = "duplicate";
    }
  }

  @ParameterizedTest
  @EnumSource
  void jobIsRepeatedAfterARollback(Rollback rollback) throws Exception {
    Consumer<TransactionStatus> work =
        status -> {
          locks.onceFor(fence, DAY, lease -> invoice().paidBy = "job");
          cause(rollback, status);
        };
    if (rollback == Rollback.ROLLBACK_ONLY) {
      transactions.executeWithoutResult(work);
    } else {
      assertThrows(RuntimeException.class, () -> transactions.executeWithoutResult(work));
    }
    assertEquals(List.of("failed"), history(fence));
    assertEquals(RAN, locks.onceFor(fence, DAY, lease -> {}));
  }

  @Test
  void jobIsDoneAfterTheCommit() throws Exception {
    transactions.executeWithoutResult(status -> {
      locks.onceFor(fence, DAY, lease -> invoice().paidBy = "job");
      // It is this transaction that keeps the lock, so a skip as "running elsewhere" would lie.
      assertThrows(
          IllegalStateException.class, () -> locks.onceFor(fence, "2026-12-02", lease -> {}));
    });
    assertEquals("job", sql("select paid_by from invoice where id = 7"));
    assertEquals(ALREADY_DONE, locks.onceFor(fence, DAY, lease -> {}));
  }

  @ParameterizedTest
  @ValueSource(booleans = {true, false})
  void rollbackToASavepointFailsOnlyAJobThatItUndoes(boolean undoesJob) {
    var source = application.getBean(DataSource.class);
    var nested = new TransactionTemplate(new DataSourceTransactionManager(source));
    nested.setPropagationBehavior(TransactionDefinition.PROPAGATION_NESTED);
    String pay = "update invoice set paid_by = 'job' where id = 7";
    Runnable job = () -> locks.onceFor(fence, DAY, lease -> new JdbcTemplate(source).update(pay));
    nested.executeWithoutResult(outer -> {
      if (!undoesJob) {
        job.run();
      }
      nested.executeWithoutResult(inner -> {
        if (undoesJob) {
          job.run();
        }
        inner.setRollbackOnly();
      });
    });
    assertEquals(undoesJob ? RAN : ALREADY_DONE, locks.onceFor(fence, DAY, lease -> {}));
  }

  @ParameterizedTest
  @ValueSource(strings = {"job", "invalid"})
  void completeSharesTheFateOfTheFlush(String paidBy) throws Exception {
    assertThrows(
        RuntimeException.class,
        () ->
            locks.onceFor(
                fence,
                DAY,
                lease -> {
                  transactions.executeWithoutResult(status -> {
                    invoice().paidBy = paidBy;
                    lease.complete();
                  });
                  throw new ArithmeticException();
                }));
    boolean isPaid = sql("select paid_by from invoice where id = 7") != null;
    assertEquals(paidBy.equals("job"), isPaid);
    assertEquals(isPaid ? ALREADY_DONE : RAN, locks.onceFor(fence, DAY, lease -> {}));
  }

  @Test
  void exactlyOnceNeedsItsTransactionInsideTheJob() {
    var options = LockOptions.defaults().withExactlyOnce();
    transactions.executeWithoutResult(status ->
        assertThrows(
            IllegalStateException.class,
            () -> locks.onceFor(fence, DAY, options, lease -> fail())));
    assertEquals(
        RAN,
        locks.onceFor(
            fence,
            DAY,
            options,
            lease -> transactions.executeWithoutResult(status -> lease.complete())));
  }

  @Test
  void completeNeedsATransaction() {
    assertThrows(IllegalStateException.class, () -> locks.onceFor(fence, DAY, Lease::complete));
  }
}
