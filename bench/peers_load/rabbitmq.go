package main

import (
	"context"
	"errors"

	amqp "github.com/rabbitmq/amqp091-go"
)

type rabbit struct{ hosts []string }

func newRabbit(hosts []string) broker { return &rabbit{hosts} }

func (r *rabbit) channel(node int) (*amqp.Channel, error) {
	dialer, _ := newHost()
	conn, err := amqp.DialConfig("amqp://guest:guest@"+r.hosts[node]+"/", amqp.Config{Dial: dialer.Dial, Locale: "en_US"})
	if err != nil {
		return nil, err
	}
	return conn.Channel()
}

// The node that declares a quorum queue leads it.
func (r *rabbit) create() (int, error) {
	channel, err := r.channel(0)
	if err != nil {
		return 0, err
	}
	kind := amqp.Table{"x-queue-type": "quorum", "x-quorum-initial-group-size": 3}
	_, err = channel.QueueDeclare(queue, true, false, false, false, kind)
	return 0, err
}

func (r *rabbit) remove() error {
	channel, err := r.channel(0)
	if err == nil {
		_, err = channel.QueueDelete(queue, false, false, false)
	}
	return err
}

func (r *rabbit) publisher(node int) (func() error, <-chan amqp.Confirmation, error) {
	channel, err := r.channel(node)
	if err != nil {
		return nil, nil, err
	}
	confirmations := channel.NotifyPublish(make(chan amqp.Confirmation, inFlight))
	message := amqp.Publishing{DeliveryMode: amqp.Persistent, Body: []byte(body)}
	return func() error {
		if fleet {
			message.Headers = amqp.Table{"traceparent": newTraceparent()}
		}
		return channel.PublishWithContext(context.Background(), "", queue, false, false, message)
	}, confirmations, channel.Confirm(false)
}

func (r *rabbit) sender(node, messages int) (func() error, error) {
	publish, confirmations, err := r.publisher(node)
	return func() error {
		for at := 0; at < messages; at++ {
			if err := publish(); err != nil {
				return err
			}
		}
		for at := 0; at < messages; at++ {
			if confirmation, open := <-confirmations; !open || !confirmation.Ack {
				return errors.New("rabbitmq did not confirm a message")
			}
		}
		return nil
	}, err
}

func (r *rabbit) stream(node int, done func(int)) (func(int) error, error) {
	publish, confirmations, err := r.publisher(node)
	if err != nil {
		return nil, err
	}
	go func() {
		for confirmation := range confirmations {
			if confirmation.Ack {
				done(1)
			}
		}
	}()
	return func(messages int) error {
		for at := 0; at < messages; at++ {
			if err := publish(); err != nil {
				return err
			}
		}
		return nil
	}, nil
}

func (r *rabbit) subscribe(node, prefetch int) (<-chan amqp.Delivery, error) {
	channel, err := r.channel(node)
	if err != nil {
		return nil, err
	}
	if err = channel.Qos(prefetch, 0, false); err != nil {
		return nil, err
	}
	return channel.Consume(queue, "", false, false, false, false, nil)
}

func (r *rabbit) worker(node int) (func() error, error) {
	if twoRequests {
		return nil, errors.New("rabbitmq cannot confirm an ack")
	}
	deliveries, err := r.subscribe(node, 1)
	return func() error {
		delivery, open := <-deliveries
		if !open {
			return errors.New("rabbitmq closed the channel")
		}
		runJob()
		return delivery.Ack(false)
	}, err
}

func (r *rabbit) consumer(node int) (func() (int, error), error) {
	deliveries, err := r.subscribe(node, 1000)
	return func() (int, error) {
		for taken := 1; ; taken++ {
			delivery, open := <-deliveries
			if !open {
				return 0, errors.New("rabbitmq closed the channel")
			}
			if taken == batchSize {
				return taken, delivery.Ack(true) // this one and all before it
			}
		}
	}, err
}
