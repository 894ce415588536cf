// Writes with sarama and each compression, and reads the records back, with and without a group. See test_kafka.py.
package main

import (
	"context"
	"fmt"
	"os"
	"strings"

	"github.com/Shopify/sarama"
)

const count = 500

type member chan string

func (member) Setup(sarama.ConsumerGroupSession) error   { return nil }
func (member) Cleanup(sarama.ConsumerGroupSession) error { return nil }
func (m member) ConsumeClaim(session sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) error {
	for record := range claim.Messages() {
		session.MarkMessage(record, "")
		m <- string(record.Value)
	}
	return nil
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func value(n int) string { return fmt.Sprint(n, strings.Repeat(" compressible", 8)) }

func main() {
	brokers := strings.Split(os.Args[1], ",")
	for codec := sarama.CompressionNone; codec <= sarama.CompressionZSTD; codec++ {
		config, topic := sarama.NewConfig(), "s."+codec.String()
		config.Version, config.Net.MaxOpenRequests = sarama.V2_1_0_0, 1
		config.Producer.Compression, config.Producer.Return.Successes = codec, true
		config.Producer.Idempotent, config.Producer.RequiredAcks = true, sarama.WaitForAll
		config.Producer.Partitioner = sarama.NewManualPartitioner
		config.Consumer.Offsets.Initial = sarama.OffsetOldest

		var records []*sarama.ProducerMessage
		for n := 0; n < count; n++ {
			records = append(records, &sarama.ProducerMessage{Topic: topic, Value: sarama.StringEncoder(value(n))})
		}
		must(0, must(sarama.NewSyncProducer(brokers, config)).SendMessages(records))

		standalone := must(must(sarama.NewConsumer(brokers, config)).ConsumePartition(topic, 0, sarama.OffsetOldest))
		group, received := must(sarama.NewConsumerGroup(brokers, topic, config)), make(member, count)
		go group.Consume(context.Background(), []string{topic}, received)
		for n := 0; n < count; n++ {
			if string((<-standalone.Messages()).Value) != value(n) || <-received != value(n) {
				panic(fmt.Sprint("another value for ", topic, " at ", n))
			}
		}
		must(0, group.Close())
		client := must(sarama.NewClient(brokers, config))
		offsets := must(must(sarama.NewOffsetManagerFromClient(topic, client)).ManagePartition(topic, 0))
		if next, _ := offsets.NextOffset(); next != must(client.GetOffset(topic, 0, sarama.OffsetNewest)) {
			panic("the group has a lag in " + topic)
		}
		fmt.Print(codec, " ")
	}
}
