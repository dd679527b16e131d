package tests

import (
	"context"
	"database/sql"
	"encoding/json"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"fencegate.invalid/fencegate"
)

func TestMiddlewareGivesTheGatewaysAnswers(t *testing.T) {
	f := newFixture(t, pgxConnector(directURL))
	f.db.SetMaxIdleConns(0)
	requireToken := f.locks.RequireToken(func(r *http.Request) string { return r.PathValue("fence") })
	pay := func(w http.ResponseWriter, r *http.Request) {
		if r.PathValue("action") == "stall" {
			f.lose()
		}
		if err := f.write(r.Context()); err != nil {
			http.Error(w, "failed", http.StatusInternalServerError)
		}
	}
	mux := http.NewServeMux()
	mux.Handle("/{fence}/{action}", requireToken(http.HandlerFunc(pay)))
	server := httptest.NewServer(mux)
	defer server.Close()

	send := func(path string, status int, problem string, tokens ...string) {
		t.Helper()
		request := must(http.NewRequest(http.MethodPost, server.URL+f.sql(path), nil))
		request.Header["Fencing-Token"] = tokens
		response := must(server.Client().Do(request))
		defer response.Body.Close()
		body := must(io.ReadAll(response.Body))
		equal(t, response.StatusCode, status)
		if problem != "" {
			var answer struct{ Type string }
			expect(t, json.Unmarshal(body, &answer), nil)
			equal(t, answer.Type, "urn:fencegate:problem:"+problem)
			equal(t, response.Header.Get("Content-Type"), "application/problem+json")
			equal(t, len(tokens) > 0 && strings.Contains(string(body), tokens[0]), false)
		}
	}
	names := []string{f.name + "-other", f.name}
	expect(t, f.locks.DoAll(t.Context(), names, func(ctx context.Context) error {
		header := http.Header{}
		fencegate.FromContext(ctx).SetHeader(header)
		token := header.Get("Fencing-Token")
		send("/@/pay", 200, "", token)
		send("/@/pay", 428, "token-required")
		send("/@/pay", 400, "token-malformed", "7-abc")
		send("/@/pay", 400, "token-malformed", strings.Fields(token)...)
		send("/a%2Fb/pay", 400, "name-malformed", token)
		send("/@-never-held/pay", 412, "token-stale", token)
		restartPostgres(t)
		send("/@/pay", 409, "token-not-renewed", token)
		expect(t, f.write(ctx), nil) // It renews the lease.
		send("/@/pay", 200, "", token)
		send("/@/stall", 412, "token-stale", token)
		send("/@/pay", 412, "token-stale", token)
		return nil
	}, fencegate.TTL(10*conditionTimeout)), fencegate.ErrLeaseLost)
	equal(t, f.written(), 3)
}

func TestHandlerWithATransactionStoresARowForEach200(t *testing.T) {
	// A takeover after the write terminates the session, so the commit gets no response.
	for moment, want := range map[string]struct{ status, rows int }{
		"never": {200, 1}, "before": {412, 0}, "after": {500, 0},
	} {
		t.Run("lost "+moment, func(t *testing.T) {
			f := parallel(t)
			pay := func(ctx context.Context) error {
				tx, err := f.db.BeginTx(ctx, nil)
				if err != nil {
					return err
				}
				defer tx.Rollback()
				if _, err := tx.ExecContext(ctx, f.sql(insert)); err != nil {
					return err
				}
				if moment == "after" {
					f.lose()
				}
				return tx.Commit()
			}
			handler := func(w http.ResponseWriter, r *http.Request) {
				if moment == "before" {
					f.lose()
				}
				if err := pay(r.Context()); err != nil {
					http.Error(w, "failed", http.StatusInternalServerError)
				}
			}
			requireToken := f.locks.RequireToken(func(*http.Request) string { return f.name })
			server := httptest.NewServer(requireToken(http.HandlerFunc(handler)))
			defer server.Close()

			token := ask[string]("select fencegate.acquire($1, '10 min')", f.name)
			request := must(http.NewRequest(http.MethodPost, server.URL, nil))
			request.Header.Set("Fencing-Token", token)
			response := must(server.Client().Do(request))
			defer response.Body.Close()
			must(admin.Exec("select fencegate.release($1, $2)", f.name, token))
			equal(t, response.StatusCode, want.status)
			equal(t, f.written(), want.rows)
		})
	}
}

func TestHandlerThatLeavesAWriteUncommittedGetsA500(t *testing.T) {
	for name, c := range map[string]struct {
		statement    string
		then         func(*fixture, http.ResponseWriter, *sql.Tx)
		status, rows int
	}{
		"forgets to commit": {insert, func(*fixture, http.ResponseWriter, *sql.Tx) {}, 500, 0},
		"has only read":     {"select 1", func(*fixture, http.ResponseWriter, *sql.Tx) {}, 200, 0},
		"forgets to commit, and is taken over": {insert, func(f *fixture, _ http.ResponseWriter, _ *sql.Tx) {
			f.lose()
		}, 500, 0},
		"rolls back": {insert, func(_ *fixture, _ http.ResponseWriter, tx *sql.Tx) {
			_ = tx.Rollback()
		}, 200, 0},
		"commits after its response": {insert, func(_ *fixture, w http.ResponseWriter, tx *sql.Tx) {
			w.WriteHeader(http.StatusCreated)
			_ = tx.Commit()
		}, 201, 1},
	} {
		t.Run(name, func(t *testing.T) {
			f := parallel(t)
			handler := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				w.Header().Set("Location", "/invoices/7")
				tx := must(f.db.BeginTx(r.Context(), nil))
				must(tx.Exec(f.sql(c.statement)))
				c.then(f, w, tx)
			})
			request, response := httptest.NewRequest(http.MethodPost, "/", nil), httptest.NewRecorder()
			request.Header.Set("Fencing-Token", ask[string]("select fencegate.acquire($1, '10 min')", f.name))
			requireToken := f.locks.RequireToken(func(*http.Request) string { return f.name })
			requireToken(handler).ServeHTTP(response, request)
			equal(t, response.Code, c.status)
			equal(t, response.Header().Get("Location") == "", c.status == 500)
			equal(t, f.written(), c.rows)
		})
	}
}
