package fencegate;

import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.Locale;
import java.util.stream.Stream;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.MethodSource;
import org.junit.jupiter.params.provider.ValueSource;

class StatementTextTest {
  static Stream<String> sharedCases() throws IOException {
    return Files.readAllLines(Path.of("../behaviour/statements.txt")).stream()
        .filter(line -> !line.isBlank() && !line.startsWith("#"));
  }

  @ParameterizedTest
  @MethodSource("sharedCases")
  @ValueSource(
      strings = {
        "other {call p()}",
        "other {? = call f(?)}",
        "other select 'a; \\",
        "control /* ;"
      })
  void hasItsKind(String line) {
    String[] parts = (line + " ").split("\\s+", 2);
    String text = parts[1].stripTrailing().replace("<LF>", "\n").replace("<CR>", "\r");
    String kind = new StatementText(List.of(text)).kind().name().toLowerCase(Locale.ROOT);
    assertTrue(
        List.of(parts[0].replace("query", "other").split("\\|")).contains(kind),
        line + ": " + kind);
  }
}
