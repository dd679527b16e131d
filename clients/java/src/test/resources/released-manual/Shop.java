import static org.junit.jupiter.api.Assertions.*;

import fencegate.*;
import fencegate.curator.FencedMutex;
import fencegate.servlet.FencingTokenFilter;
import fencegate.shedlock.FencedLockProvider;
import jakarta.servlet.http.*;
import java.net.URI;
import java.net.http.*;
import java.nio.file.*;
import java.time.*;
import java.util.concurrent.*;
import javax.sql.DataSource;
import liquibase.Liquibase;
import liquibase.database.jvm.JdbcConnection;
import liquibase.resource.DirectoryResourceAccessor;
import net.javacrumbs.shedlock.core.*;
import net.javacrumbs.shedlock.provider.jdbctemplate.JdbcTemplateLockProvider;
import org.apache.catalina.startup.Tomcat;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.recipes.locks.InterProcessMutex;
import org.apache.curator.retry.RetryNTimes;
import org.junit.jupiter.api.*;
import org.junit.jupiter.api.function.Executable;
import org.springframework.batch.core.job.JobExecution;
import org.springframework.batch.core.job.parameters.JobParameters;
import org.springframework.batch.core.launch.JobOperator;
import org.springframework.batch.core.repository.JobRepository;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.jdbc.DataSourceBuilder;
import org.springframework.boot.test.context.SpringBootTest;
import org.springframework.boot.web.servlet.FilterRegistrationBean;
import org.springframework.context.annotation.Bean;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.SimpleDriverDataSource;
import org.springframework.jdbc.support.JdbcTransactionManager;
import org.springframework.transaction.support.TransactionTemplate;

/**
 * The application that the manual's pages assume. ReleasedManualTest replaces each comment that
 * begins with BLOCK by that code block, and adds the manual's first program as Billing.java.
 */
public class Shop {
  static final String URL = System.getenv("DATABASE_URL");

  // A write fails if the example's lease does not reach it.
  final Fencegate locks = new Fencegate(URL).requireLease();
  final DataSource pool = DataSourceBuilder.create().url(URL).build();
  final DataSource database = locks.guard(pool);
  final JdbcTemplate admin = new JdbcTemplate(pool);
  final JdbcTemplate jdbc = new JdbcTemplate(database);
  final BillingJob billing = new BillingJob(jdbc);

  record BillingJob(JdbcTemplate jdbc) {
    void run() {
      jdbc.update("update invoice set paid = true");
    }

    void bill(LocalDate day) {
      run();
    }

    void bill(String day, Runnable charge) {}
  }

  public static void main(String[] arguments) {
    try {
      new Shop().runExamples();
      System.exit(0);
    } catch (Throwable failure) {
      failure.printStackTrace();
      System.exit(1);
    }
  }

  void runExamples() throws Throwable {
    admin.execute(
        """
        create table invoice as select false as paid;
        create table shedlock (name text primary key, lock_until timestamp, locked_at timestamp,
                               locked_by text)""");
    expectPayment(() -> Billing.main(new String[0]));
    expectPayment(this::wrappedTask);
    expectPayment(this::scheduledJob);
    expectPayment(this::shedLock);
    expectPayment(this::shedLockOnItsOwnConnections);
    expectPayment(this::liquibase);
    expectPayment(this::leader);
    expectPayment(this::semaphore);
    expectPayment(this::filter);
    expectPayment(this::externalLock);
    expectPayment(this::curator);
  }

  void expectPayment(Executable example) throws Throwable {
    admin.update("update invoice set paid = false");
    example.execute();
    assertTrue(isPaid(), "the example has not paid the invoice");
  }

  boolean isPaid() {
    return admin.queryForObject("select paid from invoice", Boolean.class);
  }

  void wrappedTask() throws Exception {
    var executor = Executors.newSingleThreadExecutor();
    Runnable task = billing::run;
    try (var lease = locks.lock("billing")) {
      // BLOCK java.md: The guard
    }
  }

  void scheduledJob() {
    var transactions = new TransactionTemplate(new JdbcTransactionManager(database));
    var day = LocalDate.of(2026, 12, 26);
    // BLOCK java.md: Scheduled jobs
    assertNotNull(admin.queryForObject("select fencegate.done_for('daily-billing')", String.class));
  }

  void shedLock() {
    var locks = new Fencegate(URL); // Here ShedLock writes through the guard, without a lease.
    // BLOCK java.md: Spring Boot and ShedLock
    billUnder(provider, new BillingJob(new JdbcTemplate(database)));
  }

  // BLOCK java.md: Require a lease in Spring Boot

  void shedLockOnItsOwnConnections() {
    billUnder(new FencedLockProvider(locks, lockProvider(database)), billing);
  }

  void billUnder(LockProvider provider, BillingJob job) {
    var lock = new LockConfiguration(Instant.now(), "billing", Duration.ofHours(1), Duration.ZERO);
    new DefaultLockingTaskExecutor(provider).executeWithLock((Runnable) job::run, lock);
  }

  void liquibase() throws Exception {
    Files.writeString(
        Path.of("changelog.sql"),
        "--liquibase formatted sql\n--changeset shop:1\nupdate invoice set paid = true;");
    var resources = new DirectoryResourceAccessor(Path.of("."));
    // BLOCK java.md: Spring Batch and Liquibase (2)
  }

  void leader() throws Exception {
    Callable<Void> lead =
        () -> {
          // BLOCK leader-election.md: Java
          return null;
        };
    var executor = Executors.newSingleThreadExecutor();
    var leader = executor.submit(lead);
    while (!leader.isDone() && !isPaid()) {
      Thread.sleep(20);
    }
    executor.shutdownNow();
    assertTrue(executor.awaitTermination(1, TimeUnit.MINUTES));
  }

  void semaphore() throws Exception {
    // BLOCK leader-election.md: Semaphores
  }

  void exportAll(String slot) {
    assertEquals("export.slot-1", slot);
    billing.run();
  }

  // BLOCK passing-a-token.md: Java

  void filter() throws Exception {
    var tomcat = new Tomcat();
    tomcat.setPort(0);
    tomcat.getConnector().setProperty("address", "127.0.0.1");
    var context = tomcat.addContext("", null);
    var servlet =
        new HttpServlet() {
          @Override
          protected void service(HttpServletRequest request, HttpServletResponse response) {
            billing.run();
          }
        };
    Tomcat.addServlet(context, "pay", servlet).addMapping("/*");
    context.addServletContainerInitializer((__, app) -> fencingToken(locks).onStartup(app), null);
    tomcat.start();
    var address = "http://127.0.0.1:" + tomcat.getConnector().getLocalPort() + "/invoices/7";
    var token = admin.queryForObject("select fencegate.acquire('billing')", String.class);
    var request = HttpRequest.newBuilder(URI.create(address)).header("Fencing-Token", token);
    request.POST(HttpRequest.BodyPublishers.noBody());
    HttpClient.newHttpClient().send(request.build(), HttpResponse.BodyHandlers.discarding());
    admin.execute("select fencegate.force_release('billing')");
  }

  record HeldLock(boolean extend) {}

  void externalLock() {
    var redisLock = new HeldLock(true);
    // BLOCK external-locks.md: Java
  }

  void curator() throws Exception {
    var address = URI.create(System.getenv("LOCKS_URL")).getAuthority();
    var curator = CuratorFrameworkFactory.newClient(address, new RetryNTimes(20, 200));
    curator.start();
    // BLOCK external-locks.md: Java (2)
  }

  // The remaining blocks need a Spring application, and are only compiled.

  JobExecution springBatch(
      JobRepository repository,
      JobOperator operator,
      org.springframework.batch.core.job.Job job,
      JobParameters parameters)
      throws Exception {
    // BLOCK java.md: Spring Batch and Liquibase
  }

  // BLOCK testing.md: Spring
}
