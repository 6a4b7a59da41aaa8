package main

import (
	"errors"
	"testing"

	"github.com/ethereum/go-ethereum/common"
	"github.com/ethereum/go-ethereum/core"
	"github.com/ethereum/go-ethereum/core/txpool"
	"github.com/ethereum/go-ethereum/core/types"
)

func TestOnlyRunnableTransactionsWakeConsensus(t *testing.T) {
	c := newTestChain(t)
	expect(t, "after a gap", must(c.send(south, north, &types.LegacyTx{Nonce: 1, Gas: minCharge})), false)
	expect(t, "pending nonce", c.pool.nextNonce(south.account()), 0)
	expect(t, "first", must(c.send(south, north, &types.LegacyTx{Gas: minCharge})), true)
	expect(t, "first again", must(c.send(south, north, &types.LegacyTx{Gas: minCharge})), true)
	expect(t, "pending nonce", c.pool.nextNonce(south.account()), 2)
	for want, data := range map[error]types.TxData{
		txpool.ErrReplaceUnderpriced: &types.LegacyTx{Gas: minCharge + 1},
		core.ErrIntrinsicGas:         &types.LegacyTx{Nonce: 2, Gas: 1},
		core.ErrGasLimitTooHigh:      &types.LegacyTx{Nonce: 2, Gas: usableGas},
		core.ErrInsufficientFunds:    &types.LegacyTx{Nonce: 2, Gas: minCharge, GasPrice: common.Big1},
		types.ErrTxTypeNotSupported:  &types.SetCodeTx{Nonce: 2, Gas: minCharge},
	} {
		if _, err := c.send(south, north, data); !errors.Is(err, want) {
			t.Errorf("got %v, want %v", err, want)
		}
	}
	expect(t, "transactions", len(c.mine(1).Transactions()), 2)
	_, err := c.send(south, north, &types.LegacyTx{Gas: minCharge})
	expect(t, "replay", err, core.ErrNonceTooLow)
	_, err = c.send(east, east, &types.LegacyTx{Gas: minCharge})
	expect(t, "outsider", err, errNoSponsor)
}

func TestFloodingSiteIsLimitedToItsQuotaAndDelaysNoOther(t *testing.T) {
	const gas = usableGas / 2
	c, included := newTestChain(t), 0
	c.vote(accountsOf(north, south), north)
	c.register(south)
	for seed := range maxWaitingPerSite {
		must(c.send(newActor(100+seed), south, &types.LegacyTx{Gas: gas}))
	}
	_, err := c.send(west, south, &types.LegacyTx{Gas: gas})
	expect(t, "one too many", err, errQueueFull)
	for range 10 {
		included += len(c.mine(1).Transactions())
	}
	must(c.send(north, north, &types.LegacyTx{Nonce: 1, Gas: gas + 1}))
	expect(t, "the other site's transaction comes first", c.mine(1).Transactions()[0].Nonce(), 1)
	for range 70 {
		included += len(c.mine(1).Transactions())
	}
	expect(t, "transactions of the flood", included, quotaBurst/gas)

	// The flooding site's own proposal cannot exceed the quota either.
	at, extra := c.tip.Load().header.Time+1, c.entry(west, south, &types.LegacyTx{Gas: gas})
	budget := newBudget(c.tip.Load(), at)
	budget.debts[south.account()] += gas
	expect(t, "valid", c.execute(t.Context(), must(c.build(at, []*entry{extra}, budget.sortedDebts()))) == nil, false)

	// Nor can it hold up another site's transaction by sponsoring it first.
	must(c.send(east, south, &types.LegacyTx{Gas: gas}))
	must(c.send(east, north, &types.LegacyTx{Gas: gas}))
	expect(t, "transactions with two sponsors", len(c.mine(1).Transactions()), 1)
	expect(t, "transactions after a pause", len(c.mine(gas/quotaPerSecond).Transactions()), 1)
}
