package fencegate.boot;

import static fencegate.Fixtures.*;
import static org.junit.jupiter.api.Assertions.*;

import fencegate.Fencegate;
import fencegate.LockOptions;
import java.lang.System.Logger.Level;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Clock;
import java.time.Instant;
import java.time.LocalDate;
import java.time.ZoneOffset;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Consumer;
import org.junit.jupiter.api.Test;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.scheduling.annotation.EnableScheduling;
import org.springframework.scheduling.annotation.Scheduled;

/** The recipe of examples/schedulers/README.md, under Spring's own scheduler. */
class ScheduledTest {
  private static final System.Logger LOG = System.getLogger("reports");

  @EnableScheduling
  record Application(Fencegate locks, Clock clock, Consumer<LocalDate> reports) {
    @Scheduled(fixedDelay = 10, timeUnit = TimeUnit.MINUTES)
    void sendReports() {
      LocalDate today = LocalDate.now(clock);
      var options = LockOptions.defaults().withBackfill();
      for (LocalDate day : today.minusDays(6).datesUntil(today.plusDays(1)).toList()) {
        try {
          locks.onceFor("report", day, options, lease -> reports.accept(day));
        } catch (RuntimeException e) {
          LOG.log(Level.ERROR, "the report for " + day + " failed", e);
        }
      }
    }
  }

  /** Two instances run on the 7th. Then no scheduler runs until the 11th. */
  @Test
  void eachDayIsSentOnceThroughAFailureAndAPause() throws Exception {
    var hasFailed = new AtomicBoolean();
    List<Integer> sent = new CopyOnWriteArrayList<>();
    Consumer<LocalDate> reports =
        day -> {
          if (!hasFailed.getAndSet(true)) {
            throw new IllegalStateException("this run is meant to fail");
          }
          sent.add(day.getDayOfMonth());
        };
    for (String today : List.of("2026-12-07", "2026-12-07", "2026-12-11")) {
      var clock = Clock.fixed(Instant.parse(today + "T03:00:00Z"), ZoneOffset.UTC);
      var executor = new ScheduledThreadPoolExecutor(1);
      try (var context = new AnnotationConfigApplicationContext()) {
        context.registerBean(ScheduledThreadPoolExecutor.class, () -> executor);
        context.registerBean(Application.class, () -> new Application(LOCKS, clock, reports));
        context.refresh();
        eventually(() -> executor.getCompletedTaskCount() == 1);
      } finally {
        executor.shutdownNow();
      }
    }
    assertEquals(List.of(2, 3, 4, 5, 6, 7, 1, 8, 9, 10, 11), sent);
  }

  @Test
  void manualShowsThisRecipe() throws Exception {
    String source = Files.readString(Path.of("src/test/java/fencegate/boot/ScheduledTest.java"));
    String recipe = source.substring(source.indexOf("    @Scheduled"), source.indexOf("\n  }\n"));
    String page = Files.readString(Path.of("../../examples/schedulers/README.md"));
    assertTrue(page.contains(recipe.stripIndent()));
  }
}
