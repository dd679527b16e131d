package fencegate

import (
	"context"
	"encoding/json"
	"errors"
	"maps"
	"net/http"
	"slices"
	"strconv"
	"strings"

	"fencegate.invalid/fencegate/internal/lease"
)

// problem is an answer in the form of the gateway's.
type problem struct {
	status              int
	name, title, detail string
	isRetryable         bool
}

var (
	tokenRequired = problem{http.StatusPreconditionRequired, "token-required",
		"A fencing token is required", "send the token of the lease in the header Fencing-Token", false}
	tokenMalformed = problem{http.StatusBadRequest, "token-malformed",
		"The fencing token is malformed", "send one Fencing-Token, exactly as it was granted", false}
	nameMalformed = problem{http.StatusBadRequest, "name-malformed",
		"The name is malformed", "the name must have 1 to 200 bytes without slashes and control characters", false}
)

// RequireToken returns middleware that runs a handler under its caller's lease, from the header
// Fencing-Token. The function fence returns the name of the fence for a request.
//
// The response is 428 without a token, 400 for a malformed one, and 412 for a stale one. It is 409 if the
// holder must first renew its lease, after a restart of Postgres. If one of the handler's statements is
// refused before the response has begun, 412 or 409 replaces that response. If the handler returns without
// a response, and has left a write uncommitted, the response is 500.
//
// A token does not authenticate the caller, so you still need your own authentication.
func (c *Client) RequireToken(fence func(*http.Request) string) func(http.Handler) http.Handler {
	return func(next http.Handler) http.Handler {
		return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			c.serve(w, r, fence(r), next)
		})
	}
}

func (c *Client) serve(w http.ResponseWriter, r *http.Request, fence string, next http.Handler) {
	values := slices.Compact(slices.Concat(r.Header.Values(tokenHeader), r.Header.Values("X-"+tokenHeader)))
	adopted, err := c.service.Adopt(fence, strings.Join(values, ","))
	switch {
	case err != nil && !errors.Is(err, ErrMalformedToken):
		nameMalformed.write(w, nil)
		return
	case len(values) == 0:
		tokenRequired.write(w, map[string]any{"fence": fence})
		return
	case err != nil:
		tokenMalformed.write(w, map[string]any{"fence": fence})
		return
	}
	writer := &refusingWriter{ResponseWriter: w, lease: adopted, original: w.Header().Clone()}
	if err := adopted.Check(r.Context()); err == nil {
		err := c.run(r.Context(), adopted, func(ctx context.Context) error {
			next.ServeHTTP(writer, r.WithContext(ctx))
			return nil
		})
		if err != nil && !lease.IsRefusal(adopted.Err()) {
			c.logger().Error("the handler has not committed its writes", "lock", fence, "error", err)
			writer.fail()
		}
	} else if !errors.Is(err, ErrLeaseLost) {
		c.logger().Error("the fencing token could not be checked", "lock", fence, "error", err)
		status := http.StatusInternalServerError
		if lease.IsOutage(err) {
			status = http.StatusServiceUnavailable
		}
		http.Error(w, http.StatusText(status), status)
		return
	}
	writer.begin()
}

// refusingWriter replaces the handler's response if the token was refused before that began.
type refusingWriter struct {
	http.ResponseWriter
	lease *lease.Lease
	// The header from before the handler ran.
	original             http.Header
	hasBegun, isReplaced bool
}

// begin reports whether the handler's response is sent.
func (w *refusingWriter) begin() bool {
	if loss := w.lease.Err(); !w.hasBegun && lease.IsRefusal(loss) {
		w.replace()
		fields := map[string]any{"fence": w.lease.Name()}
		if token := w.lease.Tokens()[0]; !strings.Contains(token.Text, " ") {
			fields["presented"] = strconv.FormatInt(token.Number(), 10)
		}
		reason := lease.ReasonOf(loss)
		name := "token-" + reason.Name
		refusal := problem{reason.Status, name, reason.Title, reason.Advice, reason.IsRenewable}
		refusal.write(w.ResponseWriter, fields)
	}
	w.hasBegun = true
	return !w.isReplaced
}

// fail sends a 500, unless the response has begun. Without it, net/http would send a 200.
func (w *refusingWriter) fail() {
	if !w.hasBegun {
		w.replace()
		const status = http.StatusInternalServerError
		http.Error(w.ResponseWriter, http.StatusText(status), status)
	}
}

// replace discards the handler's response.
func (w *refusingWriter) replace() {
	w.hasBegun, w.isReplaced = true, true
	clear(w.Header())
	maps.Copy(w.Header(), w.original)
}

func (w *refusingWriter) WriteHeader(status int) {
	if status < http.StatusOK || w.begin() {
		w.ResponseWriter.WriteHeader(status)
	}
}

func (w *refusingWriter) Write(body []byte) (int, error) {
	if !w.begin() {
		return len(body), nil
	}
	return w.ResponseWriter.Write(body)
}

func (w *refusingWriter) Flush() {
	w.begin()
	_ = http.NewResponseController(w.ResponseWriter).Flush()
}

// Unwrap is for http.ResponseController.
func (w *refusingWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }

func (p problem) write(w http.ResponseWriter, fields map[string]any) {
	body := map[string]any{
		"type": "urn:fencegate:problem:" + p.name, "title": p.title, "status": p.status, "detail": p.detail,
		"retryable": p.isRetryable,
	}
	maps.Copy(body, fields)
	w.Header().Set("Content-Type", "application/problem+json")
	w.Header().Set("Cache-Control", "no-store")
	if p.isRetryable {
		w.Header().Set("Retry-After", "1")
	}
	w.WriteHeader(p.status)
	_ = json.NewEncoder(w).Encode(body)
}
