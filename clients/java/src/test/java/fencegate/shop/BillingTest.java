package fencegate.shop;

import static org.junit.jupiter.api.Assertions.*;

import fencegate.Fencegate;
import fencegate.Fixtures;
import fencegate.LeaseLostException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.sql.SQLException;
import java.util.concurrent.CompletableFuture;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.boot.test.context.SpringBootTest;
import org.springframework.context.annotation.Configuration;
import org.springframework.context.annotation.Import;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.test.annotation.DirtiesContext;
import org.springframework.test.context.DynamicPropertyRegistry;
import org.springframework.test.context.DynamicPropertySource;

/** The recipe of docs/application-tests.md, on an empty database. */
@SpringBootTest(properties = {"spring.main.banner-mode=off", "spring.flyway.enabled=false"})
@DirtiesContext
class BillingTest {
  @Autowired JdbcTemplate jdbc;
  @Autowired BillingJob job;

  @BeforeEach
  void reset() {
    jdbc.execute(
        """
        select fencegate.reset_for_tests(); select fencegate.lift_protection('invoice');
        truncate invoice; insert into invoice values (7, false)""");
  }

  @Test
  void staleJobPaysNothing() {
    Runnable release = () -> jdbc.execute("select fencegate.force_release('billing')");
    // Another thread has neither the job's lease nor its transaction.
    Runnable loseLease = () -> CompletableFuture.runAsync(release).join();
    assertThrows(LeaseLostException.class, () -> job.bill("2026-03-01", loseLease));
    assertFalse(jdbc.queryForObject("select paid from invoice", Boolean.class));
  }

  @Test
  void pageShowsTheRecipe() throws Exception {
    var page = Files.readString(Path.of("../../docs/application-tests.md"));
    var recipe = page.split("class BillingTest \\{\n")[1].split("}\n```")[0];
    var source = Files.readString(Path.of("src/test/java/fencegate/shop/BillingTest.java"));
    assertTrue(source.contains(recipe));
  }

  @DynamicPropertySource
  static void createDatabase(DynamicPropertyRegistry properties) throws SQLException {
    var name = Fixtures.name();
    Fixtures.sql("create database \"" + name + "\"");
    var url = Fixtures.URL.replace("/postgres?", "/" + name + "?");
    properties.add("spring.datasource.url", () -> url);
  }

  @BeforeAll
  static void createTables(@Autowired JdbcTemplate jdbc) {
    jdbc.execute("create table invoice (id int, paid bool)");
    jdbc.execute("select fencegate.protect('invoice', 'billing')");
  }

  @Configuration
  @EnableAutoConfiguration
  @Import(BillingJob.class)
  static class Shop {}

  record BillingJob(Fencegate locks, JdbcTemplate jdbc) {
    void bill(String day, Runnable charge) {
      locks.onceFor(
          "billing",
          day,
          lease -> {
            charge.run();
            jdbc.update("update invoice set paid = true");
          });
    }
  }
}
