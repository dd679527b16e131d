// The workers of main.py. They send what fencegate's clients send, each over a TLS connection of its own.
// For each line on standard input, the program prints the figures since the previous line as JSON.
// The lines "arrive" and "leave" also start and stop a crowd of further waiters.
package main

import (
	"bufio"
	"context"
	"crypto/tls"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"math/rand"
	"net/http"
	"os"
	"strings"
	"sync"
	"time"
)

const (
	ttl           = 30 * time.Second
	wait          = 50 * time.Second
	writeInterval = 30 * time.Second
)

var (
	holders  = flag.Int("holders", 0, "the number of holders, each with its own fence")
	standbys = flag.Int("standbys", 0, "the number of workers that wait for one of those fences")
	ramp     = flag.Duration("ramp", 0, "the time in which all holders start, and then all standbys")
	crowd    = flag.Int("crowd", 0, "the number of waiters in the crowd")
	arrival  = flag.Duration("arrival", 0, "the time in which the crowd arrives")
)

type figures struct {
	Lost     int                  `json:"lost"`
	Failures map[string]int       `json:"failures"`
	Seconds  map[string][]float64 `json:"seconds"`
}

func newFigures() figures {
	return figures{Failures: map[string]int{}, Seconds: map[string][]float64{}}
}

var (
	mutex   sync.Mutex
	current = newFigures()
)

type worker struct {
	ctx       context.Context
	transport *http.Transport
	fence     int
	token     string
	// The pause that the last response has asked for.
	retryAfter time.Duration
}

func newWorker(ctx context.Context, fence int) *worker {
	// With a TLS configuration of its own, the transport uses HTTP/1.
	return &worker{ctx: ctx, transport: &http.Transport{TLSClientConfig: &tls.Config{}}, fence: fence}
}

func randomHex() string {
	return fmt.Sprintf("%016x%016x", rand.Uint64(), rand.Uint64())
}

// send records the request, and returns its status, or 0 if there is no response.
func (w *worker) send(kind, method, path, body string, timeout time.Duration) int {
	url := fmt.Sprintf("%s/v1/fences/tenant:%d/%s", os.Getenv("GATEWAY_URL"), w.fence, path)
	request, err := http.NewRequestWithContext(w.ctx, method, url, strings.NewReader(body))
	if err != nil {
		panic(err)
	}
	request.Header.Set("Authorization", "Bearer "+os.Getenv("GATEWAY_API_KEY"))
	if w.token != "" {
		request.Header.Set("Fencing-Token", w.token)
	}
	if kind == "write" {
		request.Header.Set("Idempotency-Key", randomHex())
	}
	status, sent := 0, time.Now()
	w.retryAfter = time.Second
	client := http.Client{Transport: w.transport, Timeout: timeout}
	if response, err := client.Do(request); err == nil {
		_, _ = io.Copy(io.Discard, response.Body)
		response.Body.Close()
		status = response.StatusCode
		if token := response.Header.Get("Fencing-Token"); token != "" {
			w.token = token
		}
		if pause, err := time.ParseDuration(response.Header.Get("Retry-After") + "s"); err == nil {
			w.retryAfter = pause
		}
	}
	if w.ctx.Err() != nil {
		return status
	}
	mutex.Lock()
	defer mutex.Unlock()
	isWaiter := kind == "wait" || kind == "crowd"
	if status/100 == 2 || (isWaiter && status == http.StatusConflict) {
		current.Seconds[kind] = append(current.Seconds[kind], time.Since(sent).Seconds())
	} else {
		current.Failures[fmt.Sprint(kind, " ", status)]++
	}
	return status
}

// acquire returns when the successful request was sent. It also ends with the worker's context.
func (w *worker) acquire(kind string) time.Time {
	body := fmt.Sprintf(`{"ttl":"%s","wait":"%s","nonce":"%s"}`, ttl, wait, randomHex())
	for {
		sent := time.Now()
		status := w.send(kind, "POST", "lease", body, wait+30*time.Second)
		if status == http.StatusCreated || w.ctx.Err() != nil {
			return sent
		}
		if status != http.StatusConflict {
			time.Sleep(w.retryAfter)
		}
	}
}

// hold renews and writes until the lease is lost.
func (w *worker) hold(renewed time.Time) {
	nextRenewal := renewed.Add(ttl / 3)
	nextWrite := renewed.Add(time.Duration(rand.Int63n(int64(writeInterval))))
	for {
		if nextWrite.Before(nextRenewal) {
			time.Sleep(time.Until(nextWrite))
			row := fmt.Sprintf(`{"reference":"%s","amount":1}`, randomHex())
			w.send("write", "POST", "tables/payment", row, ttl/4)
			nextWrite = nextWrite.Add(writeInterval)
			continue
		}
		time.Sleep(time.Until(nextRenewal))
		sent := time.Now()
		status := w.send("renew", "PUT", "lease", "", ttl/4)
		switch {
		case status == http.StatusPreconditionFailed || time.Since(renewed) > ttl:
			return
		case status == http.StatusOK:
			renewed, nextRenewal = sent, sent.Add(ttl/3)
		default:
			nextRenewal = time.Now().Add(ttl / 20)
		}
	}
}

func runFence(fence int) {
	time.Sleep(*ramp * time.Duration(fence) / time.Duration(*holders))
	holder := newWorker(context.Background(), fence)
	acquired := holder.acquire("acquire")
	for standby := fence; standby < *standbys; standby += *holders {
		time.AfterFunc(*ramp, func() { newWorker(context.Background(), fence).acquire("wait") })
	}
	holder.hold(acquired)
	mutex.Lock()
	defer mutex.Unlock()
	current.Lost++
}

func runCrowd(ctx context.Context) {
	for number := 0; number < *crowd; number++ {
		waiter := newWorker(ctx, number%*holders)
		time.AfterFunc(*arrival*time.Duration(number)/time.Duration(*crowd), func() {
			waiter.acquire("crowd")
			waiter.transport.CloseIdleConnections()
		})
	}
}

func main() {
	flag.Parse()
	crowdContext, leave := context.WithCancel(context.Background())
	defer leave()
	for fence := 0; fence < *holders; fence++ {
		go runFence(fence)
	}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		switch lines.Text() {
		case "arrive":
			runCrowd(crowdContext)
		case "leave":
			leave()
		}
		mutex.Lock()
		ended := current
		current = newFigures()
		mutex.Unlock()
		if err := json.NewEncoder(os.Stdout).Encode(ended); err != nil {
			panic(err)
		}
	}
}
