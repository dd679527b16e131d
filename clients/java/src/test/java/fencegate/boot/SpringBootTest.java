package fencegate.boot;

import static fencegate.Fixtures.*;
import static org.junit.jupiter.api.Assertions.*;

import jakarta.persistence.EntityManagerFactory;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import javax.sql.DataSource;
import net.javacrumbs.shedlock.core.LockProvider;
import net.javacrumbs.shedlock.provider.jdbctemplate.JdbcTemplateLockProvider;
import net.javacrumbs.shedlock.spring.annotation.EnableSchedulerLock;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.boot.WebApplicationType;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.boot.builder.SpringApplicationBuilder;
import org.springframework.boot.jdbc.DataSourceBuilder;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Import;
import org.springframework.jdbc.datasource.SimpleDriverDataSource;
import org.springframework.orm.jpa.SharedEntityManagerCreator;
import org.springframework.transaction.annotation.EnableTransactionManagement;
import org.springframework.transaction.support.TransactionTemplate;

/** An application with JPA and ShedLock, whose job outlasts lockAtMostFor. */
class SpringBootTest {
  @EnableAutoConfiguration
  @Import(Billing.class)
  static class Application {
    @Bean
    LockProvider lockProvider(DataSource source) {
      return new JdbcTemplateLockProvider(source);
    }
  }

  @EnableSchedulerLock(defaultLockAtMostFor = "1m", order = 1)
  @EnableTransactionManagement(order = 2)
  static class LockOutside {}

  @EnableSchedulerLock(defaultLockAtMostFor = "1m", order = 2)
  @EnableTransactionManagement(order = 1)
  static class TransactionOutside {}

  @Import({LockOutside.class, Fencing.class})
  static class WithItsOwnClass {}

  @EnableAutoConfiguration
  @Import({Billing.class, TransactionOutside.class})
  static class Worker {
    @Bean
    LockProvider lockProvider(DataSource guarded) {
      var second = DataSourceBuilder.derivedFrom(guarded).type(SimpleDriverDataSource.class);
      return new JdbcTemplateLockProvider(second.build());
    }
  }

  static ConfigurableApplicationContext start(boolean isEnabled, Class<?>... parts) {
    return new SpringApplicationBuilder(Application.class)
        .sources(parts)
        .web(WebApplicationType.NONE)
        .properties(
            "spring.datasource.url=" + URL,
            "spring.main.banner-mode=off",
            "spring.flyway.enabled=false")
        .properties(isEnabled ? Map.of() : Map.<String, Object>of("fencegate.enabled", false))
        .run();
  }

  @BeforeEach
  void createTables() throws Exception {
    sql(
        """
        drop table if exists invoice, shedlock;
        create table invoice (id int primary key, paid_by text);
        insert into invoice values (7, null);
        create table shedlock (name text primary key, lock_until timestamp, locked_at timestamp,
                               locked_by text)\
        """);
  }

  /** Stalls one run until another one has paid. Returns the error of the first, or null. */
  private static Throwable overrun(Billing billing) throws Exception {
    var hasRead = new CompletableFuture<Void>();
    var result = new CompletableFuture<String>();
    var stalled =
        inThread(() -> {
          billing.bill(() -> {
            hasRead.complete(null);
            return result.join();
          });
          return null;
        });
    eventually(() -> hasRead.isDone() || stalled.isDone());
    eventually(() -> {
      billing.bill(() -> "successor");
      return sql("select paid_by from invoice") != null;
    });
    result.complete("stalled");
    try {
      stalled.get();
      return null;
    } catch (ExecutionException e) {
      return e.getCause();
    }
  }

  /** Null unless the history has the latest lease, as a job. */
  private static Object lastOutcome() throws Exception {
    return sql(
        """
        select h.outcome from fencegate.history h join fencegate.fences f using (number)
         where h.fence = 'billing' and f.name = 'billing' and h.job\
        """);
  }

  @Test
  void withoutFencegateTheStalledRunOverwritesItsSuccessor() throws Exception {
    try (var application = start(false, LockOutside.class)) {
      assertNull(overrun(application.getBean(Billing.class)));
    }
    assertEquals("stalled", sql("select paid_by from invoice"));
  }

  @Test
  void withARequiredLeaseJpaWritesOnlyInAJob() throws Exception {
    try (var application =
        new SpringApplicationBuilder(Worker.class)
            .web(WebApplicationType.NONE)
            .properties(
                "spring.datasource.url=" + URL,
                "spring.main.banner-mode=off",
                "spring.flyway.enabled=false",
                "fencegate.migration.enabled=false",
                "fencegate.require-lease=true")
            .run()) {
      var transactions = application.getBean(TransactionTemplate.class);
      var entities =
          SharedEntityManagerCreator.createSharedEntityManager(
              application.getBean(EntityManagerFactory.class));
      assertNoLease(() ->
          transactions.executeWithoutResult(
              status -> entities.find(Invoice.class, 7).pay("no lease")));
      assertNull(sql("select paid_by from invoice"));
      application.getBean(Billing.class).bill(() -> "job");
      assertEquals("job", transactions.execute(status -> entities.find(Invoice.class, 7).paidBy));
    }
  }

  @ParameterizedTest
  @ValueSource(classes = {LockOutside.class, TransactionOutside.class, WithItsOwnClass.class})
  void withFencegateItIsRefused(Class<?> order) throws Exception {
    try (var application = start(true, order)) {
      Billing billing = application.getBean(Billing.class);
      Throwable error = overrun(billing);
      assertEquals("successor", sql("select paid_by from invoice"));
      assertNotNull(lossIn(error), String.valueOf(error));
      billing.bill(() -> "next");
      assertEquals("next", sql("select paid_by from invoice"));
      assertFalse(isHeld("billing"));
      assertEquals("released", lastOutcome());
      assertThrows(ArithmeticException.class, () -> billing.bill(() -> "" + Math.floorDiv(1, 0)));
      assertEquals("failed", lastOutcome());
      billing.bill(() -> "next again");
      // JPA's flush fails after the method has returned.
      assertThrows(RuntimeException.class, () -> billing.bill(() -> "\0"));
      assertEquals("failed", lastOutcome());
    }
  }
}
