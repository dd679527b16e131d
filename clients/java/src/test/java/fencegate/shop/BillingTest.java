package fencegate.shop;

import static org.junit.jupiter.api.Assertions.*;

import fencegate.Fencegate;
import fencegate.Fixtures;
import fencegate.LeaseLostException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.sql.SQLException;
import javax.sql.DataSource;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.boot.jdbc.DataSourceBuilder;
import org.springframework.boot.test.context.SpringBootTest;
import org.springframework.context.annotation.Configuration;
import org.springframework.context.annotation.Import;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DriverManagerDataSource;
import org.springframework.jdbc.datasource.SimpleDriverDataSource;
import org.springframework.test.annotation.DirtiesContext;
import org.springframework.test.context.DynamicPropertyRegistry;
import org.springframework.test.context.DynamicPropertySource;

/** The recipe of docs/guide/testing.md, on an empty database. */
@SpringBootTest(properties = {"spring.main.banner-mode=off", "spring.flyway.enabled=false"})
@DirtiesContext
class BillingTest {
  @Autowired BillingJob job;
  JdbcTemplate admin;

  @BeforeEach
  void reset(@Autowired DataSource guarded) {
    var unguarded = DataSourceBuilder.derivedFrom(guarded).type(SimpleDriverDataSource.class);
    admin = new JdbcTemplate(unguarded.build());
    admin.execute(
        """
        select fencegate.reset_for_tests(); select fencegate.lift_protection('invoice');
        truncate invoice; insert into invoice values (7, false)
        """);
  }

  @Test
  void staleJobPaysNothing() {
    Runnable loseLease = () -> admin.execute("select fencegate.force_release('billing')");
    assertThrows(LeaseLostException.class, () -> job.bill("2026-03-01", loseLease));
    assertFalse(admin.queryForObject("select paid from invoice", Boolean.class));
  }

  @Test
  void pageShowsTheRecipe() throws Exception {
    var page = Files.readString(Path.of("../../docs/guide/testing.md"));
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
    properties.add("fencegate.require-lease", () -> true);
  }

  @BeforeAll
  static void createTables(@Value("${spring.datasource.url}") String url) {
    var jdbc = new JdbcTemplate(new DriverManagerDataSource(url));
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
