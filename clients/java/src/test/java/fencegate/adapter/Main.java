package fencegate.adapter;

import static java.nio.charset.StandardCharsets.UTF_8;

import fencegate.AlreadyCompletedException;
import fencegate.Fencegate;
import fencegate.Holder;
import fencegate.JdbcUrl;
import fencegate.Job;
import fencegate.JobResult;
import fencegate.Lease;
import fencegate.LeaseLostException;
import fencegate.LockHeldException;
import fencegate.LockOptions;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.lang.invoke.MethodHandleProxies;
import java.lang.invoke.MethodHandles;
import java.lang.invoke.MethodType;
import java.net.ConnectException;
import java.net.Socket;
import java.net.URI;
import java.nio.file.Files;
import java.nio.file.Path;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.FutureTask;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import javax.sql.DataSource;
import org.postgresql.ds.PGSimpleDataSource;

/** The Java client for clients/behaviour/run.py. It needs no library but the driver. */
public final class Main {
  private static final String URL = System.getenv("DATABASE_URL");
  private static final String GUARDED_URL = System.getenv().getOrDefault("GUARDED_URL", URL);

  private final Fencegate locks = new Fencegate(URL);
  private final DataSource database = locks.guard(source(URL));
  private final List<FutureTask<Boolean>> arrivals = new ArrayList<>();
  private volatile Lease lease;
  private volatile boolean isWorking;
  private Thread leader;
  private Connection guarded;
  private Connection transaction;

  /** The latest error, or the reason for the latest skip. */
  private String why;

  private Main() {}

  public static void main(String[] arguments) throws Exception {
    var adapter = new Main();
    interruptOnSignal();
    var input = new BufferedReader(new InputStreamReader(System.in, UTF_8));
    for (String line; (line = input.readLine()) != null; ) {
      System.out.println(adapter.answer(List.of(line.split(" "))));
    }
  }

  private String answer(List<String> words) {
    try {
      return runAndNoteError(words);
    } catch (LeaseLostException e) {
      return "LeaseLost";
    } catch (LockHeldException e) {
      return "LockHeld";
    } catch (InterruptedException e) {
      return "interrupted";
    } catch (UnsupportedOperationException e) {
      return "failed";
    } catch (Exception e) {
      return Thread.interrupted() ? "interrupted" : "error " + why;
    }
  }

  private String runAndNoteError(List<String> words) throws Exception {
    try {
      return run(words);
    } catch (Exception e) {
      why = e.toString().replace('\n', ' ');
      throw e;
    }
  }

  private String run(List<String> words) throws Exception {
    return switch (words.get(0)) {
      case "lock", "nest" -> lock(words);
      case "crowd" -> crowd(words.subList(1, words.size()));
      case "gather" -> gather();
      case "holder" -> locks.holder(words.get(1)).map(Main::describe).orElse("none");
      case "why" -> why;
      case "begin" -> begin(words);
      case "commit" -> commit();
      case "guarded" -> guarded(words.get(1), String.join(" ", words.subList(2, words.size())));
      case "take" -> take(words.get(3), words.get(1), words.getLast());
      case "signal" -> lease.isLost() ? "lost" : "held";
      case "token" -> lease.headers().get("Fencing-Token");
      case "adopt" -> {
        lease = locks.adopt(words.get(1), String.join(" ", words.subList(2, words.size())));
        yield "adopted";
      }
      case "write" -> lease.wrap(() -> write(lease, words.get(1))).call();
      case "release" -> {
        if (words.contains("failed")) {
          lease.markFailed();
        }
        yield lease.release() ? "released" : "LeaseLost";
      }
      case "once" -> once(words.get(2), time(words.get(1)), words.get(3));
      case "once_for" -> onceFor(words);
      case "lead" -> lead(words);
      case "resign" -> {
        leader.interrupt();
        leader.join();
        yield "ended";
      }
      case "work" -> !leader.isAlive() ? "ended" : isWorking ? "running" : "stopped";
      default -> throw new IllegalArgumentException("unknown command");
    };
  }

  private static String describe(Holder holder) {
    return "%s %d %s %d %s"
        .formatted(
            holder.label(),
            holder.number(),
            holder.lockService(),
            holder.grantedAt().getEpochSecond(),
            holder.expiresIn().map(time -> String.valueOf(time.toMillis())).orElse("never"));
  }

  private String lock(List<String> words) throws InterruptedException {
    var options = LockOptions.defaults().withTtl(time(words.get(1))).withWait(time(words.get(2)));
    var names = new ArrayList<String>();
    for (String word : words.subList(3, words.size())) {
      String[] pair = word.split("=");
      switch (pair[0]) {
        case "label" -> options = options.withLabel(pair[1]);
        case "deadline" -> options = options.withWait(time(pair[1]));
        case "limit" -> options = options.withLimit(Integer.parseInt(pair[1]));
        case "max_hold" -> options = options.withMaxHold(time(pair[1]));
        default -> names.add(word);
      }
    }
    lease = locks.lock(names, options);
    return "held";
  }

  private String crowd(List<String> names) {
    for (String name : names) {
      var arrival = new FutureTask<>(() -> locks.lock(name).release());
      arrivals.add(arrival);
      new Thread(arrival).start();
    }
    return "started";
  }

  private String gather() throws Exception {
    for (FutureTask<Boolean> arrival : arrivals) {
      if (!arrival.get()) {
        return "LeaseLost";
      }
    }
    return "released";
  }

  private String take(String name, String ttl, String option) throws Exception {
    if (option.startsWith("script=")) {
      lease = locks.take(name, () -> option.equals("script=1"));
      return "held";
    }
    if (option.equals("renew=hangs")) {
      lease = locks.take(name, () -> new Semaphore(0).tryAcquire(1, TimeUnit.DAYS));
      return "held";
    }
    String arguments = String.join(" ", name, UUID.randomUUID().toString());

    String renew =
        "eval \"return redis.call('get', KEYS[1]) == ARGV[1] and redis.call('pexpire', KEYS[1], ARGV[2])\"";
    while (true) {
      while (!redis("set " + arguments + " nx px " + ttl).equals("+OK")) {
        Thread.sleep(50);
      }
      try {
        lease = locks.take(name, () -> redis(renew + " 1 " + arguments + " " + ttl).equals(":1"));
        return "held";
      } catch (LeaseLostException e) {
        // The JVM has loaded the driver for longer than the ttl.
        System.err.println(e.getMessage());
      }
    }
  }

  private String write(Lease own, String value) throws SQLException {
    try (Connection connection = database.getConnection()) {
      connection.setAutoCommit(false);
      update(connection, own, value);
      connection.commit();
    }
    return "written";
  }

  private static void update(Connection connection, Lease own, String value) throws SQLException {
    try (var update =
        connection.prepareStatement("update behaviour set value = ? where fence = any (?)")) {
      update.setInt(1, Integer.parseInt(value));
      update.setObject(2, own.tokens().keySet().toArray(String[]::new));
      update.execute();
    }
  }

  private String begin(List<String> words) throws SQLException {
    transaction = database.getConnection();
    transaction.setAutoCommit(false);
    if (words.size() > 1) {
      update(transaction, lease, words.get(1));
    } else {
      transaction.createStatement().execute("select count(*) from behaviour");
    }
    return "begun";
  }

  private String commit() throws SQLException {
    try (Connection connection = transaction) {
      connection.commit();
    }
    return "committed";
  }

  private String guarded(String mode, String calls) throws SQLException {
    if (mode.equals("enter")) {
      try (Connection plain = source(GUARDED_URL).getConnection();
          var enter = plain.prepareStatement("select fencegate.enter(?, ?)")) {
        plain.setAutoCommit(false);
        enter.setString(1, lease.name());
        enter.setString(2, lease.token());
        enter.execute();
        return execute(plain, calls);
      }
    }
    if (guarded == null || guarded.isClosed()) {
      guarded = locks.guard(source(GUARDED_URL)).getConnection();
    }
    guarded.setAutoCommit(mode.equals("autocommit"));
    return execute(guarded, calls);
  }

  private static String execute(Connection connection, String calls) throws SQLException {
    try (var statement = connection.createStatement()) {
      for (String sql : calls.split(" \\| ")) {
        statement.execute(sql);
      }
    } catch (SQLException | LeaseLostException e) {
      if (!connection.isClosed() && !connection.getAutoCommit()) {
        connection.rollback();
      }
      throw e;
    }
    connection.setAutoCommit(true); // Commits.
    return "done";
  }

  private String once(String name, Duration period, String value) throws SQLException {
    return describe(
        locks.oncePer(
            name,
            period,
            own -> {
              if (value.equals("fail")) {
                throw new UnsupportedOperationException();
              }
              write(own, value);
            }));
  }

  private String onceFor(List<String> words) throws Exception {
    var options = LockOptions.defaults().withTtl(time(words.get(1)));
    for (String word : words.subList(6, words.size())) {
      String[] pair = word.split("=");
      options =
          switch (pair[0]) {
            case "max_hold" -> options.withMaxHold(time(pair[1]));
            case "wait" -> options.withWaitForRun(time(pair[1]));
            case "via" -> options;
            case "backfill" -> options.withBackfill();
            case "exactly_once" -> options.withExactlyOnce();
            case "cancelled" -> {
              Thread.currentThread().interrupt();
              yield options;
            }
            default -> throw new IllegalArgumentException("unknown option " + word);
          };
    }
    String scheduled = words.get(2);
    Job<Exception> job = own -> runJob(own, scheduled, words.get(4), words.get(5));
    if (words.contains("via=lock")) {
      try (Lease own = locks.lock(words.get(3), options)) {
        job.run(own);
      }
      return "ran";
    }
    if (words.contains("via=lead")) {
      return leadOnce(words.get(3), options, job);
    }
    JobResult result =
        words.contains("via=once")
            ? locks.oncePer(words.get(3), Duration.ofHours(1), options, job)
            : locks.onceFor(words.get(3), scheduled, options, job);
    if (result == JobResult.SKIPPED && locks.isSuperseded(words.get(3), scheduled)) {
      why = "superseded";
      return "skipped";
    }
    return describe(result);
  }

  /** Runs the job in the first term only. */
  private String leadOnce(String name, LockOptions options, Job<Exception> job) throws Exception {
    var terms = new AtomicInteger();
    locks.lead(
        name,
        options,
        own -> {
          if (terms.incrementAndGet() == 1) {
            job.run(own);
          }
        });
    return terms.get() == 1 ? "ran" : "again";
  }

  private void runJob(Lease own, String scheduled, String value, String ending) throws Exception {
    lease = own;
    write(own, "-" + value);
    if (ending.startsWith("complete")) {
      complete(
          own,
          value,
          !List.of("complete-rollback", "complete-forget", "complete-again").contains(ending));
    }
    switch (ending) {
      case "complete", "complete-forget", "fail", "complete-fail" -> {}
      case "complete-rollback" -> throw new UnsupportedOperationException();
      case "complete-again" -> complete(own, value, true);
      case "complete-twice" -> complete(own, "-" + value, true);
      case "complete-retry" -> {
        try {
          complete(own, "-" + value, true);
        } catch (AlreadyCompletedException e) {
          System.err.println(e.getMessage());
        }
      }
      case "hold", "complete-hold", "hold-fail" -> {
        write(own, value);
        reportAndHold();
      }
      case "forget-hold" -> {
        begin(List.of("begin", value));
        reportAndHold();
      }
      case "forget-abort", "forget-abort-fail" -> {
        begin(List.of("begin", value));
        ignoreErrorOf("select 1/0");
      }
      case "read" -> writeAndRead(value, Connection.TRANSACTION_READ_COMMITTED);
      case "read-repeatable" -> writeAndRead(value, Connection.TRANSACTION_REPEATABLE_READ);
      case "read-hold" -> {
        writeAndRead(value, Connection.TRANSACTION_READ_COMMITTED);
        reportAndHold();
      }
      case "read-abort" -> {
        writeAndRead(value, Connection.TRANSACTION_READ_COMMITTED);
        ignoreErrorOf("select 1/0");
      }
      case "retry", "retry-fail" -> {
        begin(List.of("begin", value));
        reportAndHold();
        ignoreErrorOf("select 1");
        transaction.close();
        write(own, value);
      }
      case "exit" -> System.exit(0);
      case "complete-exit" -> Runtime.getRuntime().halt(0);
      case "nest" -> locks.onceFor(own.name(), scheduled, inner -> {});
      case "swallow" -> writeUntilRefused(own, "-" + value);
      case "wait", "complete-wait" -> {
        while (!own.isLost()) {
          Thread.sleep(20);
        }
      }
      case "linger" -> {
        write(own, value);
        System.out.println("written");
        Thread.sleep(1000);
      }
      case "forget", "forget-fail" -> begin(List.of("begin", value));
      default -> write(own, value);
    }
    if (ending.endsWith("fail")) {
      throw new UnsupportedOperationException();
    }
  }

  /** Commits the value, and leaves a read open on the same connection. */
  private void writeAndRead(String value, int isolation) throws SQLException {
    begin(List.of("begin", value));
    transaction.commit();
    transaction.setTransactionIsolation(isolation);
    transaction.createStatement().execute("select count(*) from behaviour");
  }

  private void ignoreErrorOf(String sql) {
    try {
      transaction.createStatement().execute(sql);
    } catch (SQLException e) {
      System.err.println(e.getMessage());
    }
  }

  private static void reportAndHold() throws InterruptedException {
    System.out.println("written");
    awaitGoFile();
  }

  private static void awaitGoFile() throws InterruptedException {
    while (!Files.exists(Path.of(System.getenv("GO_FILE")))) {
      Thread.sleep(20);
    }
  }

  private void complete(Lease own, String value, boolean commits) throws SQLException {
    try (Connection connection = database.getConnection()) {
      connection.setAutoCommit(false);
      update(connection, own, value);
      own.complete(connection);
      if (commits) {
        connection.commit();
      } else {
        connection.rollback();
      }
    }
  }

  private void writeUntilRefused(Lease own, String value) throws InterruptedException {
    for (; ; Thread.sleep(100)) {
      try {
        write(own, value);
      } catch (LeaseLostException e) {
        if (own.isLost()) {
          return;
        }
        throw new UnsupportedOperationException();
      } catch (SQLException e) {
        System.err.println(e.getMessage());
      }
    }
  }

  private String describe(JobResult result) {
    why =
        switch (result) {
          case RAN, RAN_AND_FAILED -> why;
          case ALREADY_DONE -> "done";
          case RUNNING_ELSEWHERE -> "running";
          case LAST_RUN_FAILED -> "failed";
          case SKIPPED -> "unknown";
        };
    return switch (result) {
      case RAN -> "ran";
      case RAN_AND_FAILED -> "failed";
      default -> "skipped";
    };
  }

  private String lead(List<String> words) {
    var options = LockOptions.defaults().withTtl(time(words.get(1)));
    String kind = words.size() > 3 ? words.get(3) : "";
    leader =
        new Thread(
            new FutureTask<>(() -> {
              locks.lead(words.get(2), options, own -> work(own, kind));
              return null;
            }));
    leader.setDaemon(true);
    leader.start();
    return "started";
  }

  private void work(Lease own, String kind) throws Exception {
    lease = own;
    isWorking = true;
    try {
      switch (kind) {
        case "fails" -> throw new ConnectException("Connection refused");
        case "returns" -> awaitGoFile();
        case "writes", "wraps" -> {
          for (; ; Thread.sleep(100)) {
            write(own, "1");
          }
        }
        default -> Thread.sleep(Long.MAX_VALUE);
      }
    } catch (Exception e) {
      throw kind.equals("wraps") ? new UnsupportedOperationException() : e;
    } finally {
      isWorking = false;
    }
  }

  private static Duration time(String milliseconds) {
    return Duration.ofMillis(Long.parseLong(milliseconds));
  }

  static DataSource source(String url) {
    var source = new PGSimpleDataSource();
    source.setUrl(JdbcUrl.of(url));
    source.setPrepareThreshold(0);
    return source;
  }

  private static String redis(String command) throws IOException {
    URI url = URI.create(System.getenv("REDIS_URL"));
    try (var socket = new Socket(url.getHost(), url.getPort())) {
      socket.getOutputStream().write((command + "\r\n").getBytes(UTF_8));
      return new BufferedReader(new InputStreamReader(socket.getInputStream(), UTF_8)).readLine();
    }
  }

  /**
   * Has SIGUSR2 interrupt this thread. The JVM leaves that signal alone if _JAVA_SR_SIGNUM names
   * another one. The compiler warns of every direct use of sun.misc.
   */
  private static void interruptOnSignal() throws ReflectiveOperationException {
    Class<?> signal = Class.forName("sun.misc.Signal");
    Class<?> handler = Class.forName("sun.misc.SignalHandler");
    var interrupt =
        MethodHandles.lookup()
            .bind(Thread.currentThread(), "interrupt", MethodType.methodType(void.class));
    signal
        .getMethod("handle", signal, handler)
        .invoke(
            null,
            signal.getConstructor(String.class).newInstance("USR2"),
            MethodHandleProxies.asInterfaceInstance(
                handler, MethodHandles.dropArguments(interrupt, 0, signal)));
  }
}
