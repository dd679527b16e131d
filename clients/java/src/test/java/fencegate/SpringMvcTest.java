package fencegate;

import static fencegate.Fixtures.*;
import static org.junit.jupiter.api.Assertions.*;

import fencegate.boot.Invoice;
import fencegate.servlet.FencingTokenFilter;
import jakarta.persistence.EntityManager;
import jakarta.persistence.EntityManagerFactory;
import jakarta.persistence.PersistenceContext;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.nio.file.Path;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.List;
import javax.sql.DataSource;
import org.apache.catalina.startup.Tomcat;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Import;
import org.springframework.orm.jpa.JpaTransactionManager;
import org.springframework.orm.jpa.LocalContainerEntityManagerFactoryBean;
import org.springframework.orm.jpa.support.OpenEntityManagerInViewFilter;
import org.springframework.orm.jpa.vendor.HibernateJpaVendorAdapter;
import org.springframework.transaction.annotation.EnableTransactionManagement;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestAttribute;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.context.ContextLoaderListener;
import org.springframework.web.context.support.AnnotationConfigWebApplicationContext;
import org.springframework.web.servlet.DispatcherServlet;

/** A transactional controller with JPA, whose entity manager stays open as in Spring Boot. */
class SpringMvcTest {
  private static final String PREFIX = name();

  @RestController
  public static class Invoices {
    @PersistenceContext private EntityManager entities;

    @PostMapping("/{id}/{moment}")
    @Transactional
    public String pay(
        @PathVariable("id") int id,
        @PathVariable("moment") String moment,
        @RequestAttribute(FencingTokenFilter.LEASE) Lease lease)
        throws SQLException {
      assertEquals(PREFIX + id, lease.name());
      if (moment.equals("before")) {
        steal(PREFIX + id);
      }
      entities.find(Invoice.class, id).pay("caller");
      if (moment.equals("after")) {
        steal(PREFIX + id);
      }
      return "paid";
    }
  }

  @EnableTransactionManagement
  @Import(Invoices.class)
  static class Application {
    @Bean
    DataSource pool() {
      return Fixtures.pool(URL, 2);
    }

    @Bean
    LocalContainerEntityManagerFactoryBean entityManagerFactory(DataSource pool) {
      var factory = new LocalContainerEntityManagerFactoryBean();
      factory.setDataSource(LOCKS.guard(pool));
      factory.setPackagesToScan(Invoice.class.getPackageName());
      factory.setJpaVendorAdapter(new HibernateJpaVendorAdapter());
      factory
          .getJpaPropertyMap()
          .put(
              "hibernate.physical_naming_strategy",
              "org.hibernate.boot.model.naming.CamelCaseToUnderscoresNamingStrategy");
      return factory;
    }

    @Bean
    JpaTransactionManager transactionManager(EntityManagerFactory factory) {
      return new JpaTransactionManager(factory);
    }
  }

  private static Tomcat start(Path folder) throws Exception {
    var application = new AnnotationConfigWebApplicationContext();
    application.register(Application.class);
    var tomcat = new Tomcat();
    tomcat.setSilent(true);
    tomcat.setBaseDir(folder.toString());
    tomcat.setPort(0);
    tomcat.getConnector().setProperty("address", "127.0.0.1");
    var token = new FencingTokenFilter(LOCKS, r -> PREFIX + r.getRequestURI().split("/")[1]);
    tomcat
        .addContext("", null)
        .addServletContainerInitializer(
            (classes, context) -> {
              context.addListener(new ContextLoaderListener(application));
              context.addServlet("spring", new DispatcherServlet(application)).addMapping("/");
              context.addFilter("token", token).addMappingForUrlPatterns(null, false, "/*");
              context
                  .addFilter("view", new OpenEntityManagerInViewFilter())
                  .addMappingForUrlPatterns(null, false, "/*");
            },
            null);
    tomcat.start();
    return tomcat;
  }

  @Test
  void eachSuccessHasItsRow(@TempDir Path folder) throws Exception {
    sql(
        """
        drop table if exists invoice;
        create table invoice (id int primary key, paid_by text);
        insert into invoice select generate_series(1, 3)\
        """);
    Tomcat tomcat = start(folder);
    var statuses = new ArrayList<Integer>();
    try {
      String address = "http://127.0.0.1:" + tomcat.getConnector().getLocalPort();
      for (String path : List.of("1/never", "2/before", "3/after")) {
        String fence = PREFIX + path.charAt(0);
        String token = (String) sql("select fencegate.acquire('%s', '10 min')", fence);
        HttpRequest request =
            HttpRequest.newBuilder(URI.create(address + "/" + path))
                .header(Lease.HEADER, token)
                .POST(HttpRequest.BodyPublishers.noBody())
                .build();
        statuses.add(
            HttpClient.newHttpClient()
                .send(request, HttpResponse.BodyHandlers.discarding())
                .statusCode());
        sql("select fencegate.release('%s', '%s')", fence, token);
      }
    } finally {
      tomcat.stop();
      tomcat.destroy();
    }
    assertEquals(List.of(200, 412, 412), statuses);
    assertEquals(List.of(1), sql("select array(select id from invoice where paid_by is not null)"));
  }
}
