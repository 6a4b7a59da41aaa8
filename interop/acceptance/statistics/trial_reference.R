# Writes public tables of R's survival package, and R's stratified models, subgroup effects and survival summaries.
# Usage: Rscript trial_reference.R HORIZON TIME...
library(survival)

arguments <- as.numeric(commandArgs(trailingOnly = TRUE))
tables <- list(
  colon = with(colon, data.frame(id, time, event = status, arm = letters[rx], flag = sex, layer = obstruct, x = nodes)),
  rotterdam = with(rotterdam, data.frame(
    id = pid, time = dtime, event = death, arm = letters[hormon + 1], flag = meno, layer = letters[size], x = nodes
  ))
)

for (name in names(tables)) for (repeats in c("first", "cluster")) {
  save <- function(value, part) write.csv(value, paste(name, repeats, part, "csv", sep = "."), row.names = FALSE)
  rows <- transform(tables[[name]], site = findInterval(id %% 20, c(9, 15, 18)))
  save(rows, "rows")
  rows <- na.omit(if (repeats == "first") rows[!duplicated(rows$id), ] else rows)
  rows$flag <- factor(rows$flag)
  # Nesting the arm in the flag makes R estimate each subgroup's effect directly.
  effects <- function(fit) data.frame(estimate = coef(fit), error = sqrt(diag(vcov(fit))))[grep(":", names(coef(fit))), ]
  save(effects(glm(event ~ flag / arm + x, binomial, rows, control = list(epsilon = 1e-14))), "logistic")
  save(effects(lm(x ~ flag / arm, rows)), "linear")

  rows$event <- rows$event * (rows$time <= arguments[1])
  rows$time <- pmin(rows$time, arguments[1])
  cox <- function(terms) {
    formula <- paste("Surv(time, event) ~ strata(site, layer) +", terms, if (repeats == "cluster") "+ cluster(id)")
    coxph(as.formula(formula), rows, control = coxph.control(eps = 1e-11, toler.chol = 1e-13))
  }
  save(effects(cox("flag / arm + x")), "cox")
  fit <- cox("arm * flag + x")
  save(data.frame(estimate = coef(fit), error = sqrt(diag(vcov(fit))), concordance = concordance(fit)$concordance), "strata")
  save(cox.zph(fit, transform = "identity")$table, "zph")
  curves <- summary(survfit(Surv(time, event) ~ arm, rows, conf.type = "log-log"), times = arguments[-1])
  save(data.frame(curves[c("surv", "lower", "upper")]), "times")
  follow_up <- function(part) median(survfit(Surv(time, 1 - event) ~ 1, part))
  save(data.frame(median = sapply(c(list(rows), split(rows, rows$arm)), follow_up)), "follow_up")
}
