package tests

import (
	"os"
	"os/exec"
	"path/filepath"
	"reflect"
	"regexp"
	"strings"
	"testing"

	"fencegate.invalid/fencegate"
)

var (
	manualBlock = regexp.MustCompile("(?ms)^## ([^\n]+)\n\n```go\n(.*?)^```")
	// The manual may have an earlier address of the module.
	moduleImport = regexp.MustCompile(`[^"\s]+/fencegate"`)
)

// TestReleasedManual runs the Go code in the manual of the last release on today's client.
// crates/cli/tests/program/compatibility/mod.rs says when that copy of the manual may change.
func TestReleasedManual(t *testing.T) {
	f := parallel(t)
	f.newDatabase()
	manuals := must(filepath.Glob("../../../tests/compatibility/*/manual/go.md"))
	equal(t, len(manuals), 1)
	manual := string(must(os.ReadFile(manuals[0])))
	manual = moduleImport.ReplaceAllLiteralString(manual, reflect.TypeFor[fencegate.Client]().PkgPath()+`"`)

	program, tests := "", string(must(os.ReadFile("testdata/released_manual_test.go")))
	for _, block := range manualBlock.FindAllStringSubmatch(manual, -1) {
		placeholder, code := "// BLOCK "+block[1]+"\n", block[2]
		if strings.HasPrefix(code, "package main") {
			program = code
		} else if strings.Contains(tests, placeholder) {
			tests = strings.Replace(tests, placeholder, code, 1)
		} else {
			t.Fatalf("testdata/released_manual_test.go lacks %s", placeholder)
		}
	}

	command := exec.Command("go", "test", "-count=1", "-vet=off", "-timeout=2m")
	folder := t.TempDir()
	for name, source := range map[string]string{"main.go": program, "main_test.go": tests} {
		file := filepath.Join(folder, name)
		expect(t, os.WriteFile(file, []byte(source), 0o600), nil)
		command.Args = append(command.Args, file)
	}
	url := strings.Replace(directURL, "/postgres?", "/"+f.name+"?", 1)
	command.Env = append(os.Environ(), "DATABASE_URL="+url)
	if output, err := command.CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, output)
	}
}
