package fencegate.boot;

import static fencegate.Fixtures.*;
import static org.junit.jupiter.api.Assertions.*;

import com.zaxxer.hikari.HikariDataSource;
import fencegate.Fencegate;
import fencegate.Lease;
import fencegate.LeaseLostException;
import java.lang.reflect.Proxy;
import java.sql.Connection;
import java.time.Duration;
import java.time.Instant;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Function;
import java.util.function.Supplier;
import javax.sql.DataSource;
import net.javacrumbs.shedlock.core.DefaultLockingTaskExecutor;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.LockProvider;
import net.javacrumbs.shedlock.provider.jdbctemplate.JdbcTemplateLockProvider;
import net.javacrumbs.shedlock.spring.annotation.EnableSchedulerLock;
import net.javacrumbs.shedlock.spring.annotation.SchedulerLock;
import net.javacrumbs.shedlock.support.KeepAliveLockProvider;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.springframework.boot.SpringBootVersion;
import org.springframework.boot.WebApplicationType;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.boot.builder.SpringApplicationBuilder;
import org.springframework.boot.task.SimpleAsyncTaskExecutorBuilder;
import org.springframework.boot.task.ThreadPoolTaskExecutorBuilder;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Import;
import org.springframework.context.annotation.Primary;
import org.springframework.context.support.GenericApplicationContext;
import org.springframework.core.task.AsyncTaskExecutor;
import org.springframework.core.task.SimpleAsyncTaskExecutor;
import org.springframework.core.task.TaskDecorator;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.lookup.IsolationLevelDataSourceRouter;
import org.springframework.scheduling.annotation.Async;
import org.springframework.scheduling.annotation.EnableAsync;
import org.springframework.scheduling.concurrent.ThreadPoolTaskExecutor;

/** Applications that have the dependency, and no code for fencegate. */
@SuppressWarnings("try") // A lease guards its block without being named in it.
class AutoConfigurationTest {
  private static final boolean IS_BOOT_3 = SpringBootVersion.getVersion().startsWith("3.");

  private final String fence = name();

  @EnableAutoConfiguration(
      excludeName = {
        "org.springframework.boot.autoconfigure.orm.jpa.HibernateJpaAutoConfiguration",
        "org.springframework.boot.autoconfigure.data.jpa.JpaRepositoriesAutoConfiguration",
        "org.springframework.boot.hibernate.autoconfigure.HibernateJpaAutoConfiguration",
        "org.springframework.boot.data.jpa.autoconfigure.DataJpaRepositoriesAutoConfiguration"
      })
  static class Application {}

  @BeforeAll
  static void createTable() throws Exception {
    sql(
        """
        create table if not exists shedlock (name text primary key, lock_until timestamp,
                                             locked_at timestamp, locked_by text)\
        """);
  }

  private static SpringApplicationBuilder application(Class<?>... parts) {
    return new SpringApplicationBuilder(Application.class)
        .sources(parts)
        .web(WebApplicationType.NONE)
        .properties(
            "spring.datasource.url=" + URL,
            "spring.main.banner-mode=off",
            "spring.flyway.enabled=false",
            "fencegate.migration.enabled=false");
  }

  /** Creates a database and two roles: one that owns it, and one that may create nothing. */
  private String emptyDatabase() throws Exception {
    sql("create role %s login; create role %1$s_owner login", fence);
    sql("create database %s owner %1$s_owner", fence);
    return URL.replaceFirst("/postgres\\?.*", "/" + fence);
  }

  private void assertGuards(ConfigurableApplicationContext application) throws Exception {
    var jdbc = application.getBean(JdbcTemplate.class);
    Lease lease = application.getBean(Fencegate.class).lock(fence);
    Runnable query = lease.wrap(() -> jdbc.execute("select 1"));
    query.run();
    lease.close();
    assertThrows(LeaseLostException.class, query::run);
  }

  @Test
  void poolKeepsItsClassAndIsNotNeededForLocks() throws Exception {
    try (var application = application().run("--spring.datasource.hikari.maximum-pool-size=1")) {
      assertGuards(application);
      try (Connection only = application.getBean(HikariDataSource.class).getConnection()) {
        assertTrue(application.getBean(Fencegate.class).lock(name()).release());
      }
    }
  }

  /** {@code @ServiceConnection} and Docker Compose register such a bean. */
  @Test
  void migratesTheDatabaseOfTheConnectionDetails() throws Exception {
    String module = IS_BOOT_3 ? "autoconfigure.jdbc" : "jdbc.autoconfigure";
    Class<?> type = Class.forName("org.springframework.boot." + module + ".JdbcConnectionDetails");
    var answers =
        Map.<String, Object>of(
            "getJdbcUrl",
            emptyDatabase(),
            "getUsername",
            fence + "_owner",
            "getDriverClassName",
            "org.postgresql.Driver",
            "hashCode",
            0);
    Object details =
        Proxy.newProxyInstance(
            type.getClassLoader(),
            new Class<?>[] {type},
            (self, method, arguments) -> answers.get(method.getName()));
    var builder =
        new SpringApplicationBuilder(Application.class)
            .web(WebApplicationType.NONE)
            .initializers((GenericApplicationContext context) ->
                context.getBeanFactory().registerSingleton("details", details));
    try (var application =
        builder.run("--spring.flyway.enabled=false", "--spring.main.banner-mode=off")) {
      assertGuards(application);
    }
  }

  @Test
  void migratesAsFlywaysUserBeforeFlyway() throws Exception {
    var builder =
        application()
            .properties(
                "spring.datasource.url=" + emptyDatabase(),
                "spring.datasource.username=" + fence,
                "spring.flyway.enabled=true",
                "spring.flyway.user=" + fence + "_owner",
                "spring.flyway.password=",
                "fencegate.migration.enabled=true");
    for (int start = 0; start < 2; start++) {
      // Flyway migrates at the first start, and needs no lease on its own connections.
      try (var application = builder.build().run("--fencegate.require-lease=" + (start == 0))) {
        assertGuards(application);
        var jdbc = application.getBean(JdbcTemplate.class);
        assertThrows(Exception.class, () -> jdbc.execute("insert into ledger values (1)"));
        try (var lease = application.getBean(Fencegate.class).lock("ledger")) {
          jdbc.execute("insert into ledger values (1)");
        }
      }
    }
  }

  @Test
  void startsWithoutTheRightToMigrate() throws Exception {
    var builder =
        application()
            .properties(
                "spring.datasource.url=" + emptyDatabase(),
                "spring.datasource.username=" + fence,
                "fencegate.migration.enabled=true");
    try (var application = builder.run()) {
      var error =
          assertThrows(
              RuntimeException.class, () -> application.getBean(Fencegate.class).lock(fence));
      assertTrue(error.getMessage().contains("schema fencegate is missing"), error.getMessage());
    }
  }

  static class TwoPools {
    @Bean
    DataSource reports() {
      return pool(URL, 1);
    }

    @Bean
    @Primary
    DataSource shop() {
      return pool(URL, 1);
    }
  }

  @Test
  void guardsOnlyThePrimaryDataSource() throws Exception {
    try (var application =
        application(TwoPools.class).run("--spring.main.lazy-initialization=true")) {
      try (var stale = application.getBean(Fencegate.class).adopt(fence, "1-" + "0".repeat(32))) {
        assertThrows(LeaseLostException.class, stale::check);
        new JdbcTemplate(application.getBean("reports", DataSource.class)).execute("select 1");
      }
      assertGuards(application);
    }
  }

  static class Routing {
    @Bean
    DataSource routing() {
      var source = new IsolationLevelDataSourceRouter();
      source.setTargetDataSources(Map.of());
      source.setDefaultTargetDataSource(pool(URL, 1));
      return source;
    }
  }

  @Test
  void routingDataSourceNeedsTheUrl() throws Exception {
    try (var application = application(Routing.class).run()) {
      var error =
          assertThrows(
              RuntimeException.class, () -> application.getBean(Fencegate.class).lock(fence));
      assertTrue(error.getMessage().contains("fencegate.datasource.url"), error.getMessage());
    }
    try (var application = application(Routing.class).run("--fencegate.datasource.url=" + URL)) {
      assertGuards(application);
    }
  }

  static class OwnClient {
    @Bean
    Fencegate locks() {
      return new Fencegate(URL);
    }
  }

  @Test
  void stepsBackForTheApplicationsOwnClient() {
    try (var application =
        application(OwnClient.class)
            .run("--fencegate.require-lease=true", "--fencegate.allow-unguarded=true")) {
      assertEquals(List.of("locks"), List.of(application.getBeanNamesForType(Fencegate.class)));
      assertEquals(HikariDataSource.class, application.getBean(DataSource.class).getClass());
      var guarded =
          application.getBean(Fencegate.class).guard(application.getBean(DataSource.class));
      assertNoLease(() -> new JdbcTemplate(guarded).execute("create table " + fence + " ()"));
    }
  }

  @Test
  void ownClientThatGuardsNothingFailsTheStartup() {
    var error = assertThrows(IllegalStateException.class, () -> application(OwnClient.class).run());
    assertTrue(error.getMessage().contains("\"locks\" guards no DataSource"), error.getMessage());
  }

  static class OwnGuard {
    @Bean
    DataSource guarded(Fencegate locks) {
      return locks.guard(pool(URL, 1));
    }
  }

  @Test
  void ownClientStartsWithALazyGuardOrWithoutAnyDataSource() throws Exception {
    try (var application =
        application(OwnClient.class, OwnGuard.class)
            .run("--spring.main.lazy-initialization=true")) {
      assertGuards(application);
    }
    String module = IS_BOOT_3 ? "autoconfigure.jdbc" : "jdbc.autoconfigure";
    String pool = "org.springframework.boot." + module + ".DataSourceAutoConfiguration";
    application(OwnClient.class).run("--spring.autoconfigure.exclude=" + pool).close();
  }

  static class Jobs {
    @SchedulerLock(name = "report")
    public <T> T locked(Supplier<T> work) {
      return work.get();
    }

    @Async
    public <T> CompletableFuture<T> inAnotherThread(Supplier<T> work) {
      return CompletableFuture.completedFuture(work.get());
    }
  }

  @EnableAsync
  @EnableSchedulerLock(defaultLockAtMostFor = "1m")
  @Import(Jobs.class)
  static class KeepAlive {
    final AtomicInteger decorated = new AtomicInteger();

    @Bean
    JdbcTemplateLockProvider table(DataSource source) {
      return new JdbcTemplateLockProvider(source);
    }

    @Bean
    @Primary
    LockProvider keepAlive(JdbcTemplateLockProvider table) {
      return new KeepAliveLockProvider(table, Executors.newScheduledThreadPool(0));
    }

    @Bean
    DefaultLockingTaskExecutor executor(LockProvider provider) {
      return new DefaultLockingTaskExecutor(provider);
    }

    @Bean
    TaskDecorator counting() {
      return task -> {
        decorated.incrementAndGet();
        return task;
      };
    }
  }

  @Test
  void jobBehindKeepAlivePassesItsLeaseToAsync() throws Exception {
    try (var application =
        application(KeepAlive.class)
            .run("--fencegate.shedlock.prefix=" + fence + ".", "--fencegate.async=true")) {
      Jobs jobs = application.getBean(Jobs.class);
      Lease lease = jobs.locked(() -> jobs.inAnotherThread(Lease::current).join().orElseThrow());
      assertEquals("Lease[" + fence + ".report 1]", lease.toString());
      assertFalse(isHeld(lease.name()));
      assertTrue(jobs.inAnotherThread(Lease::current).join().isEmpty());
      assertEquals(2, application.getBean(KeepAlive.class).decorated.get());

      var lock = new LockConfiguration(Instant.now(), "task", Duration.ofMinutes(1), Duration.ZERO);
      application
          .getBean(DefaultLockingTaskExecutor.class)
          .executeWithLock((Runnable) () -> {}, lock);
      assertEquals(List.of("released"), history(fence + ".task"));
    }
  }

  /** Starts tasks that write only after their lock has ended: cleanly, and then by a takeover. */
  private Object paidByLateTasks(
      ConfigurableApplicationContext application, Function<Supplier<Integer>, Future<?>> start)
      throws Exception {
    String table = invoices();
    var jdbc = application.getBean(JdbcTemplate.class);
    for (int id : List.of(1, 2)) {
      var hasEnded = new CompletableFuture<Void>();
      Lease lease = application.getBean(Fencegate.class).lock(table);
      Future<?> task =
          start.apply(() -> {
            hasEnded.join();
            return jdbc.update("update " + table + " set paid = true where id = ?", id);
          });
      if (id == 2) {
        steal(table);
      }
      lease.release();
      hasEnded.complete(null);
      try {
        task.get();
      } catch (ExecutionException e) {
        assertInstanceOf(LeaseLostException.class, e.getCause());
      }
    }
    return paid(table);
  }

  static class SecondDecorator {
    @Bean
    TaskDecorator second() {
      return task -> task;
    }
  }

  @Test
  void tasksOfBootsExecutorBorrowTheLease() throws Exception {
    for (boolean hasTwoDecorators : List.of(false, true)) {
      var builder = application(KeepAlive.class);
      try (var application =
          (hasTwoDecorators ? builder.sources(SecondDecorator.class) : builder).run()) {
        var executor = application.getBean(AsyncTaskExecutor.class);
        assertEquals(List.of(1), paidByLateTasks(application, work -> executor.submit(work::get)));
        assertEquals(
            hasTwoDecorators && IS_BOOT_3 ? 0 : 2,
            application.getBean(KeepAlive.class).decorated.get());
      }
    }
  }

  static class OwnDecorators {
    final List<String> calls = new CopyOnWriteArrayList<>();

    private TaskDecorator noting(String name) {
      return task -> {
        calls.add(name);
        return task;
      };
    }

    @Bean
    TaskDecorator ofBean() {
      return noting("bean");
    }

    @Bean
    AsyncTaskExecutor pooled(ThreadPoolTaskExecutorBuilder builder) {
      return builder.corePoolSize(1).taskDecorator(noting("pooled")).maxPoolSize(1).build();
    }

    @Bean
    AsyncTaskExecutor virtual(SimpleAsyncTaskExecutorBuilder builder) {
      return builder.virtualThreads(true).taskDecorator(noting("virtual")).build();
    }

    @Bean
    AsyncTaskExecutor bean(SimpleAsyncTaskExecutorBuilder builder) {
      return builder.configure(new SimpleAsyncTaskExecutor());
    }
  }

  @Test
  void executorKeepsTheDecoratorOfItsBuilderAndBorrowsTheLease() throws Exception {
    try (var application = application(OwnDecorators.class).run()) {
      List<String> calls = application.getBean(OwnDecorators.class).calls;
      for (String name : List.of("pooled", "virtual", "bean")) {
        var executor = application.getBean(name, AsyncTaskExecutor.class);
        assertEquals(List.of(1), paidByLateTasks(application, work -> executor.submit(work::get)));
        assertEquals(List.of(name, name), calls);
        calls.clear();
      }
    }
  }

  @EnableAsync
  @Import(Jobs.class)
  static class OwnExecutor {
    @Bean
    ThreadPoolTaskExecutor taskExecutor() {
      return new ThreadPoolTaskExecutor();
    }
  }

  @Test
  void asyncMethodBorrowsTheLeaseOnAnyExecutorUnlessThatIsTurnedOff() throws Exception {
    try (var application = application(OwnExecutor.class).run()) {
      Jobs jobs = application.getBean(Jobs.class);
      assertEquals(List.of(1), paidByLateTasks(application, jobs::inAnotherThread));
    }
    try (var application = application(KeepAlive.class).run("--fencegate.async=false")) {
      Jobs jobs = application.getBean(Jobs.class);
      assertEquals(List.of(1, 2), paidByLateTasks(application, jobs::inAnotherThread));
    }
  }
}
