// A worker in Go. It sends one invite at a time, and needs no packages.
//
//	RAFTQ_URL=http://127.0.0.1:7701,http://127.0.0.1:7702 go run examples/worker.go
package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"net/http"
	"os"
	"os/signal"
	"strconv"
	"strings"
	"syscall"
	"time"
)

const queue, leaseSeconds = "invites", 30

var (
	nodes  = strings.Split(os.Getenv("RAFTQ_URL"), ",")
	client = http.Client{Timeout: 10 * time.Second}
)

// work is yours. If it returns an error, the message comes again.
func work(body []byte) error {
	var invite struct {
		To      string
		Seconds float64
	}
	if err := json.Unmarshal(body, &invite); err != nil {
		return err
	}
	if invite.To == "" {
		return errors.New("nobody to invite")
	}
	time.Sleep(time.Duration(invite.Seconds * float64(time.Second)))
	fmt.Println("invited", invite.To)
	return nil
}

type fields map[string]any

type message struct {
	Receipt  string
	Body     json.RawMessage
	Failures int
}

type response struct {
	Messages []message
	Acked    []fields
	Detail   string
}

// handle returns the receipts to ack: none if the work has failed.
func handle(one message) []string {
	ctx, receipts, done := context.Background(), []string{one.Receipt}, make(chan error)
	go func() { done <- work(one.Body) }()
	for {
		select {
		case <-time.After(leaseSeconds * time.Second / 3):
			post(ctx, "extend", fields{"receipts": receipts, "lease_seconds": leaseSeconds})
		case err := <-done:
			if err == nil {
				return receipts
			}
			post(ctx, "nack", fields{"receipts": receipts, "reason": fmt.Sprintf("%.250s", err), "delay_seconds": 10 * one.Failures})
			return nil
		}
	}
}

// ackAndLease needs one request for both. It sends the ack alone if the worker is stopping.
func ackAndLease(stop context.Context, receipts []string) []message {
	random := make([]byte, 16)
	rand.Read(random)
	id := fmt.Sprintf("%x", random)
	if receipts != nil {
		found := post(stop, "lease", fields{"ack": receipts, "lease_seconds": leaseSeconds, "wait_seconds": 5, "request_id": id})
		if found.Acked != nil {
			return found.Messages
		}
		post(context.Background(), "ack", fields{"receipts": receipts})
	}
	return post(stop, "lease", fields{"lease_seconds": leaseSeconds, "wait_seconds": 5, "request_id": id}).Messages
}

// post asks one node after another until one has done it. Repeating is safe: a receipt settles its message only once,
// and a lease request with the same id returns the same message.
// Cancelling ctx ends the retries, but not a running request: its response may contain a leased message.
func post(ctx context.Context, operation string, given fields) response {
	body, _ := json.Marshal(given)
	for ; ctx.Err() == nil; nodes = append(nodes[1:], nodes[0]) {
		request, err := http.NewRequest("POST", nodes[0]+"/v1/queues/"+queue+"/"+operation, bytes.NewReader(body))
		if err != nil {
			log.Fatal(err)
		}
		request.Header.Set("Content-Type", "application/json")
		if token := os.Getenv("RAFTQ_TOKEN"); token != "" {
			request.Header.Set("Authorization", "Bearer "+token)
		}
		answer, err := client.Do(request) // follows redirects
		if err != nil {
			log.Print(err)
			time.Sleep(time.Second)
			continue
		}
		var found response
		err = json.NewDecoder(answer.Body).Decode(&found)
		answer.Body.Close()
		if err == nil && answer.StatusCode == 200 {
			return found
		}
		log.Print(answer.Status, ": ", found.Detail)
		switch answer.StatusCode {
		case 400, 401, 403, 422: // would never succeed
			os.Exit(1)
		case 404:
			if operation != "lease" { // the queue was deleted
				return found
			}
		}
		seconds, _ := strconv.Atoi(answer.Header.Get("Retry-After"))
		time.Sleep(time.Duration(1+seconds) * time.Second)
	}
	return response{}
}

func main() {
	if nodes[0] == "" {
		log.Fatal("set RAFTQ_URL to the URLs of the nodes")
	}
	stop, _ := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	var finished []string
	for stop.Err() == nil || finished != nil {
		messages := ackAndLease(stop, finished)
		finished = nil
		if len(messages) > 0 {
			finished = handle(messages[0])
		}
	}
}
