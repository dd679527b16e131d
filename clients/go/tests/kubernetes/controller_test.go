package main

import (
	"bufio"
	"context"
	"crypto/rand"
	"database/sql"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"
)

const testTimeout = time.Minute

func TestMain(m *testing.M) {
	switch {
	case os.Getenv("APISERVER_URL") == "":
		fmt.Fprintln(os.Stderr, "these tests need servers: see `kubernetes` in tests/run/go")
		os.Exit(1)
	case os.Getenv("IS_POD") != "":
		main()
	default:
		os.Exit(m.Run())
	}
}

func TestLateWriteOfAPausedLeaderIsRefused(t *testing.T) {
	c := newCluster(t)
	old := c.startLeader("old")
	old.step("working")
	old.step("written")
	old.signal(syscall.SIGSTOP)

	successor := c.startLeader("new")
	successor.step("working")
	old.signal(syscall.SIGCONT)
	old.step("refused")
	successor.step("written")
	c.expectWriters("new old")
}

func TestLeaderThatIsPausedBeforeItsWorkLeavesTheFenceToItsSuccessor(t *testing.T) {
	c := newCluster(t)
	old := c.startLeader("old")
	old.signal(syscall.SIGSTOP)

	successor := c.startLeader("new")
	successor.step("working")
	old.signal(syscall.SIGCONT)
	old.step("refused")
	successor.step("written")
	c.expectWriters("new")
}

// cluster has the pods that campaign for one lease. Its table is not protected, so only the guard can refuse
// a write.
type cluster struct {
	*testing.T
	lease string
	db    *sql.DB
}

func newCluster(t *testing.T) *cluster {
	c := &cluster{t, strings.ToLower(rand.Text()), must(sql.Open("pgx", os.Getenv("DATABASE_URL")))}
	t.Cleanup(func() { c.db.Close() })
	must(c.db.Exec("create table if not exists writes (lease text, pod text)"))
	return c
}

func (c *cluster) expectWriters(want string) {
	c.Helper()
	var got string
	row := c.db.QueryRow("select string_agg(pod, ' ' order by pod) from writes where lease = $1", c.lease)
	if err := row.Scan(&got); err != nil || got != want {
		c.Fatalf("the writers are %q, not %q (error: %v)", got, want, err)
	}
}

type pod struct {
	*testing.T
	process *os.Process
	input   io.Writer
	output  *bufio.Scanner
}

// startLeader starts a pod, and waits until it has won the election.
func (c *cluster) startLeader(identity string) *pod {
	ctx, cancel := context.WithTimeout(c.Context(), testTimeout)
	command := exec.CommandContext(ctx, os.Args[0], c.lease, identity)
	command.Env, command.Stderr = append(os.Environ(), "IS_POD=1"), c.Output()
	input, output := must(command.StdinPipe()), must(command.StdoutPipe())
	if err := command.Start(); err != nil {
		c.Fatal(err)
	}
	c.Cleanup(func() {
		cancel()
		_ = command.Wait()
	})
	p := &pod{c.T, command.Process, input, bufio.NewScanner(output)}
	p.expect("elected")
	return p
}

func (p *pod) step(want string) {
	p.Helper()
	must(fmt.Fprintln(p.input))
	p.expect(want)
}

func (p *pod) expect(want string) {
	p.Helper()
	if p.output.Scan(); p.output.Text() != want {
		p.Fatalf("the pod printed %q, not %q", p.output.Text(), want)
	}
}

func (p *pod) signal(signal os.Signal) {
	if err := p.process.Signal(signal); err != nil {
		p.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}
