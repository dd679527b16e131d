package fencegate;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.File;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.regex.MatchResult;
import java.util.regex.Pattern;
import javax.tools.ToolProvider;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;

/**
 * The Java code in the manual of the last release runs on today's client.
 * crates/cli/tests/program/compatibility/mod.rs says when that copy of the manual may change.
 */
class ReleasedManualTest {
  private static final Pattern BLOCK = Pattern.compile("(?ms)^## ([^\n]+)\n\n```java\n(.*?)^```");
  private static final String CLASS_PATH = System.getProperty("java.class.path");

  @TempDir Path folder;

  private static String readManual() throws Exception {
    try (var files = Files.walk(Path.of("../../tests/compatibility"))) {
      List<Path> manuals = files.filter(file -> file.endsWith("manual/java.md")).toList();
      assertEquals(1, manuals.size(), manuals.toString());
      return Files.readString(manuals.get(0));
    }
  }

  private void compile() throws Exception {
    Path program = folder.resolve("Billing.java");
    String shop = Files.readString(Path.of("src/test/resources/released-manual/Shop.java"));
    for (MatchResult block : BLOCK.matcher(readManual()).results().toList()) {
      String placeholder = "// BLOCK " + block.group(1) + "\n";
      if (block.group(2).contains("public class Billing")) {
        Files.writeString(program, block.group(2));
      } else {
        assertTrue(shop.contains(placeholder), "Shop.java lacks " + placeholder);
        shop = shop.replace(placeholder, block.group(2));
      }
    }
    Path application = Files.writeString(folder.resolve("Shop.java"), shop);
    String[] arguments = {"-proc:none", "-cp", CLASS_PATH, program + "", application + ""};
    assertEquals(0, ToolProvider.getSystemJavaCompiler().run(null, null, null, arguments));
  }

  @Test
  void blocksCompileAndRun() throws Exception {
    compile();
    String database = Fixtures.name();
    Fixtures.sql("create database %s", database);
    Path log = folder.resolve("log");
    var command =
        new ProcessBuilder(
            Path.of(System.getProperty("java.home"), "bin", "java").toString(),
            "-XX:TieredStopAtLevel=1",
            "-Dliquibase.analytics.enabled=false",
            "-cp",
            folder + File.pathSeparator + CLASS_PATH,
            "Shop");
    String url = Fixtures.URL.replace("/postgres?", "/" + database + "?");
    command.environment().put("DATABASE_URL", url);
    command.directory(folder.toFile()).redirectErrorStream(true).redirectOutput(log.toFile());
    Process shop = command.start();
    try {
      assertEquals(0, shop.waitFor(), Files.readString(log));
    } finally {
      shop.destroyForcibly();
    }
  }
}
