package fencegate;

import static fencegate.Fixtures.*;
import static org.junit.jupiter.api.Assertions.*;

import fencegate.servlet.FencingTokenFilter;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.nio.file.Path;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.Semaphore;
import org.apache.catalina.startup.Tomcat;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DriverManagerDataSource;
import org.springframework.web.bind.annotation.RequestMapping;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.context.request.async.DeferredResult;
import org.springframework.web.context.support.AnnotationConfigWebApplicationContext;
import org.springframework.web.servlet.DispatcherServlet;
import org.springframework.web.servlet.mvc.method.annotation.StreamingResponseBody;

/** Spring controllers behind the filter whose work begins after the filter has returned. */
@Timeout(60)
class AsyncControllerTest {
  private static final HttpClient HTTP = HttpClient.newHttpClient();
  private static final JdbcTemplate JDBC =
      new JdbcTemplate(LOCKS.guard(new DriverManagerDataSource(URL)));

  /** It lends leases, as the executors of Spring Boot do. */
  private static final Executor EXECUTOR = task -> Threads.start("test", Lease.lendTo(task));

  private static final Semaphore FILTER_HAS_RETURNED = new Semaphore(0);
  private static final Semaphore MAY_WORK = new Semaphore(0);

  /** The name of both the table and the fence. */
  private static volatile String name;

  private static volatile CompletableFuture<String> abandoned;
  private static Tomcat tomcat;
  private String token;

  @RestController
  public static class Invoices {
    private static String pay() {
      MAY_WORK.acquireUninterruptibly();
      return "paid " + JDBC.update("update " + name + " set paid = true where id = 1");
    }

    @RequestMapping("/callable")
    public Callable<String> callable() {
      return Invoices::pay;
    }

    @RequestMapping("/future")
    public CompletableFuture<String> future() {
      return CompletableFuture.supplyAsync(Invoices::pay, EXECUTOR);
    }

    @RequestMapping("/stream")
    public StreamingResponseBody stream() {
      return body -> body.write(pay().getBytes());
    }

    @RequestMapping("/export")
    public StreamingResponseBody export() {
      return body -> {
        MAY_WORK.acquireUninterruptibly();
        body.write(JDBC.queryForObject("select 'rows'", String.class).getBytes());
      };
    }

    @RequestMapping("/timeout")
    public DeferredResult<String> timeout() {
      abandoned = future();
      return new DeferredResult<>(1L, "later");
    }
  }

  @BeforeAll
  static void start(@TempDir Path folder) throws Exception {
    var application = new AnnotationConfigWebApplicationContext();
    application.register(Invoices.class);
    tomcat = new Tomcat();
    tomcat.setSilent(true);
    tomcat.setBaseDir(folder.toString());
    tomcat.setPort(0);
    tomcat.getConnector().setProperty("address", "127.0.0.1");
    var tokens = new FencingTokenFilter(LOCKS, request -> name);
    tomcat
        .addContext("", null)
        .addServletContainerInitializer(
            (classes, context) -> {
              var servlet = context.addServlet("spring", new DispatcherServlet(application));
              servlet.addMapping("/");
              servlet.setAsyncSupported(true);
              var filter =
                  context.addFilter(
                      "token",
                      (request, response, chain) -> {
                        tokens.doFilter(request, response, chain);
                        FILTER_HAS_RETURNED.release();
                      });
              filter.addMappingForUrlPatterns(null, false, "/*");
              filter.setAsyncSupported(true);
            },
            null);
    tomcat.start();
  }

  @AfterAll
  static void stop() throws Exception {
    tomcat.stop();
    tomcat.destroy();
  }

  @BeforeEach
  void acquire() throws Exception {
    name = invoices();
    token = (String) sql("select fencegate.acquire('%s', '10 min')", name);
  }

  /** Returns when the filter has returned. */
  private CompletableFuture<HttpResponse<String>> send(String method, String path)
      throws Exception {
    var address = URI.create("http://127.0.0.1:" + tomcat.getConnector().getLocalPort() + path);
    var request =
        HttpRequest.newBuilder(address)
            .header(Lease.HEADER, token)
            .method(method, HttpRequest.BodyPublishers.noBody());
    var response = HTTP.sendAsync(request.build(), HttpResponse.BodyHandlers.ofString());
    FILTER_HAS_RETURNED.acquire();
    return response;
  }

  @ParameterizedTest
  @CsvSource({"POST, /callable", "GET, /callable", "POST, /future", "POST, /stream"})
  void workWritesOnlyUnderACurrentToken(String method, String path) throws Exception {
    List<String> warnings =
        warningsOf(() -> {
          var current = send(method, path);
          MAY_WORK.release();
          assertEquals("paid 1", current.get().body());
        });
    assertEquals(List.of(), warnings);
    sql("update %s set paid = false", name);

    var stale = send(method, path);
    steal(name);
    MAY_WORK.release();
    assertEquals(500, stale.get().statusCode());
    assertEquals(List.of(), paid(name));
  }

  @Test
  void streamOfAGetCanBeReadAfterTheRelease() throws Exception {
    var response = send("GET", "/export");
    sql("select fencegate.release('%s', '%s')", name, token);
    MAY_WORK.release();
    assertEquals("rows", response.get().body());
  }

  @Test
  void workStaysGuardedAfterItsRequestHasTimedOut() throws Exception {
    assertEquals("later", send("POST", "/timeout").get().body());
    steal(name);
    MAY_WORK.release();
    assertNotNull(lossIn(assertThrows(Exception.class, abandoned::get)));
    assertEquals(List.of(), paid(name));
  }
}
