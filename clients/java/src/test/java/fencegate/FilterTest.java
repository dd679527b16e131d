package fencegate;

import static fencegate.Fixtures.*;
import static org.junit.jupiter.api.Assertions.*;

import com.zaxxer.hikari.HikariDataSource;
import com.zaxxer.hikari.HikariPoolMXBean;
import fencegate.servlet.FencingTokenFilter;
import jakarta.servlet.ServletException;
import jakarta.servlet.http.HttpServlet;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.nio.file.Path;
import java.sql.Connection;
import java.util.List;
import java.util.Optional;
import org.apache.catalina.startup.Tomcat;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;

class FilterTest {
  private static final HikariDataSource POOL = pool(URL, 2);
  private static final Tomcat TOMCAT = new Tomcat();
  private static final HttpClient HTTP = HttpClient.newHttpClient();

  /** The name of both the table and the fence. */
  private String name;

  private String token;

  private static final class Pay extends HttpServlet {
    private static final long serialVersionUID = 1;

    @Override
    protected void service(HttpServletRequest request, HttpServletResponse response)
        throws ServletException {
      String name = request.getParameter("name");
      if (request.getParameter("async") != null) {
        var async = request.startAsync();
        Runnable task = async::complete;
        async.start(
            request.getParameter("wrap") == null ? task : Lease.current().orElseThrow().wrap(task));
        return;
      }
      try (Connection connection = LOCKS.guard(POOL).getConnection()) {
        if (request.getParameter("stall") != null) {
          response.getWriter().print("half an answer");
          steal(name);
        }
        pay(connection, name, 1);
      } catch (Exception e) {
        throw new ServletException(e);
      }
    }
  }

  @BeforeAll
  static void start(@TempDir Path folder) throws Exception {
    TOMCAT.setSilent(true);
    TOMCAT.setBaseDir(folder.toString());
    TOMCAT.setPort(0);
    TOMCAT.getConnector().setProperty("address", "127.0.0.1");
    TOMCAT
        .addContext("", null)
        .addServletContainerInitializer(
            (classes, context) -> {
              var servlet = context.addServlet("pay", new Pay());
              servlet.addMapping("/*");
              servlet.setAsyncSupported(true);
              var filter =
                  context.addFilter(
                      "token", new FencingTokenFilter(LOCKS, r -> r.getParameter("name")));
              filter.addMappingForUrlPatterns(null, false, "/*");
              filter.setAsyncSupported(true);
            },
            null);
    TOMCAT.start();
  }

  @AfterAll
  static void stop() throws Exception {
    TOMCAT.stop();
    TOMCAT.destroy();
    POOL.close();
  }

  @BeforeEach
  void acquire() throws Exception {
    name = invoices();
    token = (String) sql("select fencegate.acquire('%s', '10 min')", name);
  }

  private static HttpResponse<String> send(String query, String... headers) throws Exception {
    int port = TOMCAT.getConnector().getLocalPort();
    var request =
        HttpRequest.newBuilder(URI.create("http://127.0.0.1:" + port + "/?name=" + query));
    if (headers.length > 0) {
      request.headers(headers);
    }
    return HTTP.send(request.build(), HttpResponse.BodyHandlers.ofString());
  }

  private void assertRefused(int status, String type, HttpResponse<String> answer)
      throws Exception {
    assertEquals(status, answer.statusCode(), answer.body());
    assertEquals(
        Optional.of("application/problem+json"), answer.headers().firstValue("Content-Type"));
    String field = "select ($json$%s$json$::json) ->> '%s'";
    assertEquals("urn:fencegate:problem:" + type, sql(field, answer.body(), "type"));
    assertEquals(String.valueOf(status == 409), sql(field, answer.body(), "retryable"));
    assertFalse(answer.body().contains(token.split("-")[1]));
    assertEquals(List.of(), paid(name));
  }

  @Test
  void handlerWritesUnderTheCallersLease() throws Exception {
    String several = "1-" + "0".repeat(32) + " " + token;
    assertEquals(200, send(name, "X-Fencing-Token", several).statusCode());
    assertEquals(List.of(1), paid(name));
    assertTrue(isHeld(name));
  }

  private long asyncWarningsOf(String query) {
    return warningsOf(() -> assertEquals(200, send(name + query, Lease.HEADER, token).statusCode()))
        .stream()
        .filter(warning -> warning.contains("asynchronously"))
        .count();
  }

  @Test
  void asyncHandlerGetsOneWarningUnlessItPassesTheLeaseOn() {
    assertEquals(0, asyncWarningsOf(""));
    assertEquals(0, asyncWarningsOf("&async&wrap"));
    assertEquals(1, asyncWarningsOf("&async"));
    assertEquals(0, asyncWarningsOf("&async"));
  }

  @Test
  void badRequestsDoNotReachTheHandler() throws Exception {
    assertRefused(428, "token-required", send(name));
    for (String bad : List.of("", "7", token + "0", "9".repeat(19) + token.substring(1))) {
      assertRefused(400, "token-malformed", send(name, Lease.HEADER, bad));
    }
    assertRefused(
        400, "token-malformed", send(name, Lease.HEADER, token, Lease.HEADER, "2" + token));
    assertRefused(400, "name-malformed", send("%22%5C%0A%C3%A4", Lease.HEADER, token));
    steal(name);
    assertRefused(412, "token-stale", send(name, Lease.HEADER, token));
  }

  @Test
  void lossInTheHandlerIsAnswered() throws Exception {
    assertRefused(412, "token-stale", send(name + "&stall", Lease.HEADER, token));
  }

  @Test
  void callerHasToRenewAfterARestart() throws Exception {
    restartPostgres();
    // Hikari hands a connection out unchecked if it was used within the last half second.
    Optional.ofNullable(POOL.getHikariPoolMXBean())
        .ifPresent(HikariPoolMXBean::softEvictConnections);
    HttpResponse<String> answer = send(name, Lease.HEADER, token);
    assertRefused(409, "token-not-renewed", answer);
    assertEquals(Optional.of("1"), answer.headers().firstValue("Retry-After"));
  }
}
