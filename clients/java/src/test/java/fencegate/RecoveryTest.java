package fencegate;

import static fencegate.Fixtures.*;
import static org.junit.jupiter.api.Assertions.*;

import com.zaxxer.hikari.HikariDataSource;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.atomic.AtomicInteger;
import javax.sql.DataSource;
import liquibase.Liquibase;
import liquibase.database.jvm.JdbcConnection;
import liquibase.resource.DirectoryResourceAccessor;
import liquibase.resource.ResourceAccessor;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import org.springframework.batch.core.BatchStatus;
import org.springframework.batch.core.configuration.support.JdbcDefaultBatchConfiguration;
import org.springframework.batch.core.job.Job;
import org.springframework.batch.core.job.JobExecution;
import org.springframework.batch.core.job.builder.JobBuilder;
import org.springframework.batch.core.job.parameters.JobParameters;
import org.springframework.batch.core.job.parameters.JobParametersBuilder;
import org.springframework.batch.core.launch.JobOperator;
import org.springframework.batch.core.repository.JobRepository;
import org.springframework.batch.core.step.builder.StepBuilder;
import org.springframework.batch.core.step.tasklet.Tasklet;
import org.springframework.batch.infrastructure.repeat.RepeatStatus;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.core.io.ClassPathResource;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.init.ResourceDatabasePopulator;
import org.springframework.jdbc.support.JdbcTransactionManager;

/** The recipes of docs/clients/java.md for libraries whose cleanup is refused after a lost lock. */
@SuppressWarnings("try") // A lease guards its block without being named in it.
class RecoveryTest {
  private final Fencegate locks = LOCKS;
  private final String schema = name();
  private final HikariDataSource pool = pool(URL + "&currentSchema=" + schema, 3);
  private final DataSource database = locks.guard(pool);
  private final JdbcTemplate jdbc = new JdbcTemplate(database);

  @BeforeEach
  void createSchema() throws Exception {
    sql("create schema %s; create table %1$s.done (n int)", schema);
  }

  @AfterEach
  void disconnect() {
    pool.close();
  }

  private JobExecution runBatch(
      JobRepository repository, JobOperator operator, Job job, JobParameters parameters)
      throws Exception {
    try (var lease = locks.lock(job.getName())) {
      repository.findRunningJobExecutions(job.getName()).forEach(operator::recover);
      return operator.start(job, parameters);
    }
  }

  private Void migrate(ResourceAccessor resources) throws Exception {
    try (var lease = locks.lock("liquibase");
        var connection = database.getConnection()) {
      var liquibase = new Liquibase("changelog.sql", resources, new JdbcConnection(connection));
      liquibase.forceReleaseLocks();
      liquibase.update();
    }
    return null;
  }

  @Test
  void nextHolderContinuesAJobOfSpringBatch() throws Exception {
    var tables = new ClassPathResource("org/springframework/batch/core/schema-postgresql.sql");
    new ResourceDatabasePopulator(tables).execute(pool);
    var transactions = new JdbcTransactionManager(database);
    var calls = new AtomicInteger();
    Tasklet count =
        (step, chunk) -> {
          var progress = step.getStepExecution().getExecutionContext();
          int next = progress.getInt("n", 0) + 1;
          if (calls.incrementAndGet() == 2) {
            sql("select fencegate.force_release('%s')", schema);
          }
          jdbc.update("insert into done values (?)", next);
          progress.putInt("n", next);
          return RepeatStatus.continueIf(next < 3);
        };
    try (var beans = new AnnotationConfigApplicationContext()) {
      beans.getBeanFactory().registerSingleton("dataSource", database);
      beans.getBeanFactory().registerSingleton("transactionManager", transactions);
      beans.register(JdbcDefaultBatchConfiguration.class);
      beans.refresh();
      var repository = beans.getBean(JobRepository.class);
      var operator = beans.getBean(JobOperator.class);
      var step = new StepBuilder("count", repository).tasklet(count, transactions).build();
      Job job = new JobBuilder(schema, repository).start(step).build();
      var day = new JobParametersBuilder().addString("day", "2026-12-01").toJobParameters();

      assertNotNull(
          lossIn(assertThrows(Exception.class, () -> runBatch(repository, operator, job, day))));
      assertEquals(BatchStatus.STARTED, repository.getLastJobExecution(schema, day).getStatus());
      assertEquals(BatchStatus.COMPLETED, runBatch(repository, operator, job, day).getStatus());
    }
    assertEquals(List.of(1, 2, 3), done());
  }

  @Test
  void nextHolderContinuesAnUpdateOfLiquibase(@TempDir Path folder) throws Exception {
    Files.writeString(
        folder.resolve("changelog.sql"),
        """
        --liquibase formatted sql
        --changeset shop:1
        insert into done values (1);
        --changeset shop:2
        insert into done select 2 from pg_advisory_xact_lock(7);
        """);
    var resources = new DirectoryResourceAccessor(folder);
    sql("select pg_advisory_lock(7)");
    var first = inThread(() -> migrate(resources));
    try {
      eventually(() -> sql("select 1 from pg_locks where objid = 7 and not granted") != null);
      sql("select fencegate.force_release('liquibase')");
    } finally {
      sql("select pg_advisory_unlock(7)");
    }
    assertThrows(ExecutionException.class, first::get);
    assertEquals(true, sql("select locked from %s.databasechangeloglock", schema));
    migrate(resources);
    assertEquals(List.of(1, 2), done());
    assertFalse(isHeld("liquibase"));
  }

  @Test
  void pageShowsTheRecipes() throws Exception {
    String section =
        Files.readString(Path.of("../../docs/clients/java.md"))
            .split("## Spring Batch and Liquibase")[1];
    String source = Files.readString(Path.of("src/test/java/fencegate/RecoveryTest.java"));
    for (int block : List.of(1, 3)) {
      String recipe = section.split("```(java)?\n")[block];
      assertTrue(source.contains(recipe.indent(4)), recipe);
    }
  }

  private List<Integer> done() {
    return jdbc.queryForList("select n from done order by n", Integer.class);
  }
}
